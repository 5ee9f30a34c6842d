"""The fine bitmap: md's own write-intent bitmap with small chunks, whose busy pages are written to RAM.

md waits for a bitmap page to reach every leg before it writes to a clean chunk, which makes small chunks
slow. Each leg is therefore wrapped in a dm-linear device. The wrapper's table sends the *hot* pages to a RAM
disk, and everything else to the leg.

Invariants:
- Every bit that md believes to be on a leg is set on that leg's disk: there, a hot page is all ones. This
  holds after each step of a table change, so the choice of hot pages affects only speed.
- While the page with the header is hot, the disk has a copy of the header that md never finds out of date,
  and whose `events_cleared` may be too low. That hides nothing from md/rejoin.py, because an array can become
  complete without an absent leg, and then accept that leg, only if its bitmap is replaced in between.
- No page is hot while the bitmap is replaced.
- Only a helper process outside the agent's cgroup suspends a wrapper, and it resumes the wrapper even if the
  agent is killed. The agent resumes the wrapper of a helper that was killed.
- A wrapper is changed or resumed only under its lock file, which a helper holds until its I/O has ended.
- The agent sends no request through a wrapper. It could not exit while the wrapper is suspended.
- The kernel removes a wrapper when md releases it.
"""
