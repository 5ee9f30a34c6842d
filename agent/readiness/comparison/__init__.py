"""Discovery of an application's configuration files, and the rules for comparing them between nodes.

Start at `needs` for the owner's side, and at `differences` for the standby's. `file_facts` and `file_rules`
define when two files are the same, and `versions` decides which node has changed one.
"""
