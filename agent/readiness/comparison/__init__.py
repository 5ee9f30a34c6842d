"""Discovery of an application's configuration files, and the rules for comparing them between nodes."""
