# The limits of the durations in cluster.toml, so that a plan rejects a value with which no agent would start. A test
# compares these tables with the agent's.

locals {
  duration = "^([0-9]+)(ms|s|min|h)$"
  unit_ms  = { ms = 1, s = 1000, min = 60000, h = 3600000 }
  timing_range_ms = {
    heartbeat_interval = [10, 60000]
    dead_after         = [30, 600000]
    takeover_margin    = [20, 10000]
    arbiter_silence    = [0, 600000]
    startup_grace      = [0, 3600000]
  }
  api_timeout_range_ms = {
    connect = [100, 60000]
    read    = [100, 60000]
  }
  preset_ms = {
    fast         = { heartbeat_interval = 37, dead_after = 300 }
    balanced     = { heartbeat_interval = 250, dead_after = 2000 }
    conservative = { heartbeat_interval = 1250, dead_after = 10000 }
  }
}

locals {
  timing_ms = merge(local.preset_ms[local.preset], {
    for key, value in var.timing : key => regex(local.duration, value)[0] * local.unit_ms[regex(local.duration, value)[1]]
  })
}
