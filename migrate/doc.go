// Package migrate defines the phases of a live migration and the rule that decides when pre-copy
// has converged.
//
// It must not depend on leases, the store or peer discovery. Package node/service drives
// migrations. Until the switchover, any failure leaves the guest running on the source; afterwards
// the destination owns the guest.
package migrate
