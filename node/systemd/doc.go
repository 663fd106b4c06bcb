// Package systemd is the agent's client of the init system. It asks whether the host is shutting down, extends the
// stop timeout, stops the agent's own service, and keeps storage mounted until the guests have stopped.
//
// The package must not know about guests or leases. If systemd is absent or cannot be queried, the host is assumed to
// stay up.
package systemd
