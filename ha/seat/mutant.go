package seat

// mutant names a rule to disable. Only tests set it, to prove that the simulator detects the violation.
type mutant string

const (
	mutantNoWait           mutant = "leave a seat that can still be claimed"
	mutantUnarmed          mutant = "begin a seat with its protection level"
	mutantNoReservation    mutant = "begin a seat that is not reserved"
	mutantRepairSeparately mutant = "correct a failed transaction core by core"
	mutantActionsByUUID    mutant = "execute the actions of a superseded seat"
	mutantNoFloor          mutant = "accept a retired seat"
	mutantPromoteInPair    mutant = "promote without asking the other hosts"
	mutantSucceedAtOnce    mutant = "begin the next seat while the ceded one can be claimed"
	mutantNoRelay          mutant = "keep a ceded seat from its next standby"
)
