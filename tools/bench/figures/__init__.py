"""The measurements behind tools/bench/results.py."""
