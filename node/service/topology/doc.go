// Package topology gives each guest an owner and a partner. The partner is the node of the guest's replica or, if the
// guest is not protected, the destination of its next migration.
//
// The other services call [Topology], and do not know which of its two implementations answers. In a pair, the partner
// is always the other node. A grown cluster chooses a partner for each guest, reserves that choice in etcd, and replaces
// a partner that is lost.
package topology
