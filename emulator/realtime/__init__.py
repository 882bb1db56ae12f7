"""One job in real time: a hub, and worker processes that act as hosts and can be killed (design 5)."""

from .crew import host_crew

__all__ = ["host_crew"]
