"""Clicks through every page, action and error of the console in a browser, against a cluster that loses nodes.

axe audits each view, in light and in dark. An error in the browser or a request to another host is a failure.

The tests are the steps of one scenario: they share a cluster, and each builds on those before it. Run the whole
directory, or its modules up to the one that you are working on.
"""
