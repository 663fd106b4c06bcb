package operation

// Admission says what a request does while other operations use the guest.
type Admission int

// Values of Admission.
const (
	// InTurn waits, cancels background work or is refused, as Decide says. The request must not hold the step lock.
	InTurn Admission = iota
	// IfIdle neither waits nor cancels. It is for work that vmctl has started by itself, and can try again later.
	IfIdle
	// AtOnce is like InTurn, but waits for no brief operation: the step lock keeps those out of its decisive step. The request may
	// therefore hold that lock.
	AtOnce
)

// Admission returns how an operation of this kind is admitted.
func (k Kind) Admission() Admission {
	switch {
	case k == MoveReplica: // also a step of a change or a migration
		return AtOnce
	case k.IsBackground():
		return IfIdle
	}
	return InTurn
}

// Ending says what becomes of a stored operation when its command returns.
type Ending int

// Values of Ending.
const (
	// Drop removes the record, because the operation has happened or its command has undone it.
	Drop Ending = iota
	// DropAndConfirm also turns the command's success into an error if a failover has undone its change, or is about to.
	DropAndConfirm
	// Keep leaves the record to the recovery.
	Keep
)

// Ending returns how an operation of this kind ends, unless its command decides otherwise.
func (k Kind) Ending() Ending {
	switch k {
	case Change, Rename, AddDisk, GrowDisk, RemoveDisk:
		return DropAndConfirm
	case Remove, MoveSite: // once stored, they must be completed or undone, even if the command fails
		return Keep
	}
	return Drop
}
