// Package pacemaker builds the two-node Pacemaker cluster that vmctl is compared with. The nodes
// are lab hosts that run as containers with systemd, corosync, Pacemaker, libvirt and the
// VirtualDomain resource agent, all from unmodified Debian packages. The guest's disk is in a
// directory that both nodes share, and a fence agent controls a simulated power switch over the
// network.
//
// Every deviation from Debian's defaults is in files/ or layer.go, with its reason. The setup
// favours Pacemaker: fencing has no delay and succeeds immediately, and shared storage never fails.
//
// Power cuts work as for any lab host. Containers, mounts and cgroups are removed with the lab,
// even if this process is killed.
package pacemaker
