# Monthly updates of the crates and the actions. The Python and npm packages are updated by hand, because the libraries
# and the end-to-end tests must pin the same versions.
version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /tests/bench/load]
    schedule:
      interval: monthly
    groups:
      # A new major version gets a pull request of its own.
      crates:
        update-types: [minor, patch]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
