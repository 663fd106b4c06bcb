// Package installer downloads and installs packages with apt or dnf, and reboots the host.
//
// The package manager runs in a transient systemd unit, because the package restarts the agent, and because the agent's
// unit forbids setuid files. systemd keeps the result for the next agent, also on a full disk. A run is never interrupted.
package installer
