name: Feature request
description: Suggest a new feature or an improvement.
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: What are you trying to do?
      description: Describe the use case, and how you work around the problem today.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: What would help?
