"""Finds on a standby what would make a start fail, or serve clients with other code or accounts.

Start at `standby`. `need_list` has what is needed, `examiner` tests it, and `exemptions` excuses a fault.
"""
