package operation

import (
	"cmp"
	"fmt"
	"strings"
)

// Resource is a set of the parts of a guest that only one operation at a time may use.
type Resource uint8

// The parts of a guest.
const (
	Disks     Resource = 1 << iota // the disks' files
	Spec                           // the configuration
	Placement                      // the owner and the partner
	Power                          // whether a stopped guest starts

	All = Disks | Spec | Placement | Power
)

// pace says what a request does that needs a resource of a running operation.
type pace int

const (
	brief      pace = iota // it waits
	long                   // it is refused
	queued                 // it waits if it is of the same kind, and is refused otherwise
	background             // it cancels the operation, and waits for its end
)

type rule struct {
	uses       Resource // from its admission on
	onceStored Resource // in addition, while it is stored
	pace       pace
	noun       string // names it in events and in the list of jobs
	doing      string // says what happens to the guest, in a refusal
}

// rules is the one table of what may overlap. Stopping, killing and removing a guest use no resource, so nothing refuses
// them.
var rules = map[Kind]rule{
	Start:           {Power, 0, brief, "start", "it is being started"},
	Reboot:          {Power | Placement, 0, long, "reboot", "it is being rebooted"},
	Change:          {Spec, 0, brief, "change", "it is being changed"},
	Preview:         {Placement, 0, brief, "preview", "a change or a migration is being previewed"},
	Rename:          {Spec | Disks, 0, brief, "renaming to {name}", "it is being renamed to {name}"},
	AddDisk:         {Spec | Disks | Power, 0, brief, "addition of disk {disk}", "disk {disk} is being added"},
	GrowDisk:        {Spec | Disks, 0, brief, "growth of disk {disk}", "disk {disk} is being enlarged"},
	RemoveDisk:      {Spec | Disks, 0, brief, "removal of disk {disk}", "disk {disk} is being removed"},
	MoveDisk:        {Disks, 0, long, "move of disk {disk}", "disk {disk} is being moved"},
	MoveReplicaDisk: {Disks, 0, long, "move of the replica of disk {disk}", "the replica of disk {disk} is being moved"},
	MovePool:        {Disks | Power, 0, brief, "move of its pool", "its pool is being moved"},
	Snapshot:        {Disks, 0, queued, "snapshot", "it is being captured for a snapshot, backup, export or clone"},
	Restore:         {Spec | Disks | Placement, 0, long, "restore of snapshot {source}", "it is being restored from snapshot {source}"},
	InstantRestore:  {Disks | Placement, 0, long, "instant restore", "its disks are still being streamed from backup target {source}"},
	Migrate:         {Placement, Spec | Disks, long, "migration to {destination}", "it is being migrated to {destination}"},
	MoveSite:        {Placement, All, long, "move to site {source}", "it is being moved to site {source}"},
	RecoveryPoint:   {Disks, 0, background, "recovery point", "a recovery point is being taken"},
	RecoveryTest:    {noun: "test of recovery points"},
	Drill:           {All, 0, long, "drill", "its failover is being rehearsed"},
	MoveReplica:     {Placement, 0, background, "move of the replica to {destination}", "its replica is being moved to {destination}"},
	Remove:          {0, All, brief, "removal", "it is being removed"},
	ReturnDisk:      {Disks, 0, background, "return of disk {disk}", "disk {disk} is being copied back to its file"},
	ConvertDisk:     {Disks, 0, background, "conversion of a disk to raw", "a disk is being converted to raw"},
	Resync:          {All, 0, background, "resync", "its replica is being resynced"},
	OfflineStream:   {Power, 0, background, "instant restore", "its disks are being streamed"},
	Protect:         {noun: "return of its protection"},
	Create:          {noun: "creation", doing: "it is being created"},
	Clone:           {noun: "cloning", doing: "it is being cloned"},
	Import:          {noun: "import", doing: "it is being imported"},
	Upgrade:         {noun: "upgrade"},
	Export:          {noun: "export"},
	Rekey:           {noun: "change of the key of backup target {source}"},
	Drain:           {noun: "drain"},
}

// Uses returns the resources that an operation of this kind needs to be admitted.
func (k Kind) Uses() Resource { return rules[k].uses }

// UsesOnceStored returns the resources that a stored operation of this kind uses.
func (k Kind) UsesOnceStored() Resource { return rules[k].uses | rules[k].onceStored }

// UsesOnceStored returns the resources that the stored operation uses. Those of a creation depend on the steps that it has left.
func (r Record) UsesOnceStored() Resource {
	switch {
	case r.Kind == Clone && r.Destination != "": // its undo removes the guest, so nobody may have used it
		return All
	case OfKind(Create, Clone, Import)(r) && (r.Starts || r.Resume != nil): // after a resync, the guest would seem to have run
		return Power
	}
	return r.Kind.UsesOnceStored()
}

// IsBackground reports whether an operation of this kind gives way to every command.
func (k Kind) IsBackground() bool { return rules[k].pace == background }

// Holder is an operation that uses resources.
type Holder struct {
	Record
	Uses Resource
	// IsUnattended is set if no command runs the operation any more, so that it is due to be completed or undone.
	IsUnattended bool
	// IsFinishing is set while that is being done, and while the move of a replica changes the seat.
	IsFinishing bool
}

// Verdict says what a request does about an operation.
type Verdict int

// Values of Verdict, from the least to the most restrictive.
const (
	Proceed     Verdict = iota
	Preempt             // cancel the operation, and wait for its end
	Wait                // wait for its end
	WaitBriefly         // wait a moment, and then be refused unless it is finishing
	Refuse
)

// Decide returns what a request that needs some resources must do, and about which of the holders. The operations of one
// job never conflict with each other.
func Decide(request Record, needs Resource, holders []Holder) (verdict Verdict, about Holder) {
	for _, holder := range holders {
		if v := decide(request, needs, holder); v > verdict {
			verdict, about = v, holder
		}
	}
	return verdict, about
}

func decide(request Record, needs Resource, holder Holder) Verdict {
	switch pace := rules[holder.Kind].pace; {
	case needs&holder.Uses == 0 || holder.ID == request.ID && request.ID != "":
		return Proceed
	case request.Kind.IsBackground() || holder.Kind == InstantRestore && !holder.Committed:
		return Refuse
	case holder.IsUnattended:
		return WaitBriefly
	case pace == background && request.Kind == Preview: // a question must not cost hours of copying
		return Proceed
	case pace == background:
		return Preempt
	case pace == brief || pace == queued && holder.Kind == request.Kind:
		return Wait
	}
	return Refuse
}

// Noun names the operation, as in "removal of disk data".
func (r Record) Noun() string { return r.expand(cmp.Or(rules[r.Kind].noun, string(r.Kind))) }

// NounOf names the operation and its guest, as in "migration of web to node b". After its commit, a renaming has only the new name.
func (r Record) NounOf(guestName string) string {
	subject, target, hasTarget := strings.Cut(cmp.Or(rules[r.Kind].noun, string(r.Kind)), " to ")
	if !hasTarget {
		return r.Noun() + " of " + guestName
	}

	target = r.expand(target)
	if r.Kind == Rename && target == guestName {
		return r.Noun()
	}
	return subject + " of " + guestName + " to " + target
}

// Obstacle says why the operation is in the way of a request of the given kind, and names its job.
func (r Record) Obstacle(to Kind) string {
	text := r.expand(rules[r.Kind].doing)
	if to == r.Kind {
		text = strings.Replace(text, " is being ", " is already being ", 1)
	}
	if r.User == "" {
		return fmt.Sprintf("%s (job %s)", text, r.ID)
	}
	return fmt.Sprintf("%s (job %s of %s)", text, r.ID, r.User)
}

func (r Record) expand(text string) string {
	destination := "another node"
	if r.Destination != "" {
		destination = "node " + r.Destination
	}
	return strings.NewReplacer("{name}", r.Name, " {disk}", strings.TrimRight(" "+r.Disk, " "), "{source}", r.Source, "{destination}", destination).Replace(text)
}
