package ledger

// mutant selects one protocol rule to break, for mutation testing. The crash tests must detect
// every mutant.
type mutant int

const (
	noMutant           mutant = iota
	unsyncedIntent            // a write proceeds before its extent is durably hot
	ignoreActivityLog         // recovery leaves out the hot extents
	trustOwnPageCache         // recovery leaves out the unconfirmed chunks
	trustPageCache            // a crashed replica is not marked lossy
	trustPromoted             // a replica's ledger stays valid after the guest has run
	runSealed                 // the guest starts before the ledger records the run
	forgetRollback            // rolled-back blocks are not marked out of sync
	confirmLaterWrites        // a generation confirms writes that came after its flush
	coolUnsaved               // extents cool before the ledger has their writes
)
