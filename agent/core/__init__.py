"""The agent's decision logic: a pure, deterministic state machine that uses only the standard library.

`node.Node.step` takes an event and returns an ordered list of effects for the runtime to execute. The core
uses no clock, socket, file, thread or randomness. The same events therefore produce the same effects, and an
incident can be replayed exactly from the event journal.

Start at `node`, and then read `policy`.
"""
