"""Browser tests for every page, action and error message of the console, against a cluster with node failures.

axe audits each view in the light and dark themes. Any browser error or request to another host fails the test.

The tests are the steps of one scenario: they share a cluster, and each depends on the previous ones. Run the whole
directory, or all modules up to the one you are working on.
"""
