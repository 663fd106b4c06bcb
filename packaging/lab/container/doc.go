// Package container boots lab hosts as systemd-nspawn containers built from Debian packages, so
// that tests can see how a host's own services affect vmctl and its guests.
//
// A container runs in its lab host's network namespace and is killed by that host's power cut.
// Containers, mounts and cgroups are removed with the lab, even if this process is killed.
package container
