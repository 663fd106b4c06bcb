package ledger

// mutant selects one protocol rule to break, for mutation testing. The crash tests must detect
// every mutant.
type mutant int

const (
	noMutant           mutant = iota
	unsyncedIntent            // a write proceeds before its extent is durably hot
	ignoreActivityLog         // recovery leaves out the hot extents
	trustOwnPageCache         // recovery leaves out the chunks that may not have been flushed
	trustPageCache            // a crashed replica is not marked as having lost writes
	trustPromoted             // a replica's ledger stays valid after the guest has run
	runSealed                 // the guest starts before the ledger records that QEMU is running
	forgetRollback            // rolled-back blocks are not marked out of sync
	confirmLaterWrites        // writes that follow a generation's flush are treated as flushed
	coolUnsaved               // extents leave the activity log before the ledger has stored their writes
)
