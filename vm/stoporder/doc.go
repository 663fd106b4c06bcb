// Package stoporder makes systemd stop the agent and its guests before their storage, so that a host
// that shuts down can still move its guests to other hosts.
//
// An After= in the agent's unit would also make the agent wait for that storage at boot, and cannot name
// the mounts. The running agent therefore starts transient units that do nothing but stand in between.
// At shutdown, systemd stops them in this order:
//
//	agent, guests, [StorageUnit], one unit for each mount in use, the mounts and the storage services
//
// Invariants:
//   - The units only order. They start nothing, and no start waits for them.
//   - A unit stays until the host shuts down, so the order also holds while no agent runs.
package stoporder
