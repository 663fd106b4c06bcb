// Package service holds what the agent's services share. The services themselves, which implement the operations
// behind the API, are in the packages below it, one subject each. A service imports only those listed before it:
//
//	hardware    which virtual hardware this host and the partners can run
//	capacity    whether a guest fits
//	devices     the hosts' serial, USB and PCI devices
//	storage     pools, free space, images, diverged disks and verification
//	uplinks     whether a guest would reach the LAN on its partner
//	membership  joining, growing and leaving the cluster, and its tiebreaker
//	topology    each guest's owner and partner
//	status      descriptions, explanations and forecasts
//	guests      creating, changing, starting, stopping and removing guests
//	disks       adding, enlarging, moving and removing disks
//	migration   migrations and drains
//	balance     load balancing
//	snapshots   taking, restoring and cloning snapshots, and their copies on the partners
//	backup      backup targets, plans, runs and restores
//	transfer    export, import, V2V and P2V
//
// Each service embeds [Base], and gets its other dependencies from its constructor. All are safe for concurrent use.
// Only membership and topology know whether the cluster has an etcd. Package guest admits their operations.
//
// Packages servicetest and agenttest hold the fixtures of their tests, and package crashes interrupts their operations.
package service
