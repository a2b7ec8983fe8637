"""The measurements behind bench/results.py."""
