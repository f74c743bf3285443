"""The code of an application at sites: comparing it, sending it, and running it once it is approved."""
