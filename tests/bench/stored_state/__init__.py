"""The measurements and the chart of state.py."""
