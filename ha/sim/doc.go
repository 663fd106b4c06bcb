// Package sim is a deterministic fault simulator for the lease protocol. It drives two production
// node state machines and the witnesses through seeded fault schedules, and checks after every
// event that no guest runs twice and that no acknowledged write is lost.
//
// Everything around the cores is modelled:
//
//   - a clock per host, which drifts and may be read late;
//   - a network that drops, delays, duplicates and reorders messages, and is cut one way or both;
//   - stores that fail, fill up or are slow;
//   - agents that crash or are paused, and hosts that are suspended or lose power;
//   - a guard per guest that enforces the lease deadline, with the agent as its fallback;
//   - a fencing device;
//   - disks that fail or hang, lost uplinks and a lost replication path;
//   - shared storage, on which writes can outlive their QEMU;
//   - a replication engine with writes and checkpoints;
//   - the gate of an ft guest, and a prober of the peer's kernel that may lie;
//   - agents of the releases before configurable lease lengths and before fast failover, which
//     neither send, receive nor store their fields.
//
// A run is a pure function of its Options: the same seed gives the same run.
//
// A Scenario runs the same model from a script in testdata, without randomness and with the
// production scheduler.
package sim
