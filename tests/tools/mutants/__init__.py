"""Mutation testing of the protocol: is the removal of each safeguard detected?"""
