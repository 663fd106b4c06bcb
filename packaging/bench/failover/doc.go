// Package failover measures a guest's downtime after its host loses power. It alternates between
// vmctl and Pacemaker with the VirtualDomain agent on one machine.
package failover
