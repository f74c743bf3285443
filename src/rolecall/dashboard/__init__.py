"""The dashboard: a page that shows run directories and steers live runs, and the server behind it."""
