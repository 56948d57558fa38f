"""What a plan does: the checks, adjustments and statements that every tool shares."""
