"""The release check. All but `recorder` run before anything is installed."""
