"""Holds the agent's rules that judge devices and requests. Pure.

Each rule has one place:

| judge | module | decides |
|---|---|---|
| a caller | coeld.wire.health | whom to stop waiting for |
| gossip | coeld.swarm.perception.members | which devices are present |
| its watchdog | `watchdog` | whether the engine hangs, and when to kill it |
| its pace | `pace` | which part of its speed the device offers |
| its relapses | `relapses`, `probation` | how long a failed device is left out, and its test |
| the deaths of engines | coeld.wire.deaths | which requests to stop |
| its own deaths | `own_deaths` | which of them count against the device |
| the entry | `attempts`, `quarantine` | whether a request is tried again, waits or is refused |

The engine applies the two modules in coeld.wire too, so they lie below this package. Membership is
part of the gossip protocol.
"""
