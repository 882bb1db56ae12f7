"""Acts on a job from outside its ranks: the check before a start, and an operator's commands."""
