"""Commands that the reactor defers to a task, because they wait for a session, a home or other regions."""
