"""What several test modules share. No test module imports another, and shared fixtures are in conftest.py."""
