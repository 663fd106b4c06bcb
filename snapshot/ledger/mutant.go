package ledger

// mutant breaks one rule of the protocol. The crash tests must notice each of them.
type mutant int

const (
	noMutant           mutant = iota
	unsyncedIntent            // a write proceeds before its extent is durably hot
	ignoreActivityLog         // recovery leaves out the hot extents
	trustOwnPageCache         // recovery leaves out the unconfirmed chunks
	trustPageCache            // a replica that crashed is not lossy
	trustPromoted             // the ledger of a replica is valid after the guest has run
	runSealed                 // the guest starts before the ledger says so
	forgetRollback            // rolled-back blocks are not out of sync
	confirmLaterWrites        // a generation confirms writes that came after its flush
	coolUnsaved               // extents cool before the ledger has their writes
)
