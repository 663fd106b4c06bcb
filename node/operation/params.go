package operation

import (
	"time"

	"vmctl/vm/specs"
)

// Params are the parameters of an operation. Each type names the fields of Record in which it is stored.
type Params interface{ writeTo(*Record) }

// StoredParams are Params that can be read from a Record again.
type StoredParams[P any] interface {
	Params
	readFrom(Record) P
}

// paramsByKind gives each kind its type of parameters. A kind that is absent has NoParams.
var paramsByKind = map[Kind]Params{
	Reboot:          RebootParams{},
	Change:          ChangeParams{},
	Rename:          RenameParams{},
	AddDisk:         DiskFileParams{},
	RemoveDisk:      DiskFileParams{},
	GrowDisk:        GrowDiskParams{},
	MoveDisk:        MoveDiskParams{},
	MoveReplicaDisk: MoveDiskParams{},
	Restore:         RestoreParams{},
	Protect:         ProtectParams{},
	Migrate:         MoveParams{},
	MoveReplica:     MoveParams{},
	Preview:         MoveParams{},
	MoveSite:        MoveSiteParams{},
	Remove:          RemoveParams{},
	Create:          CreationParams{},
	Clone:           CreationParams{},
	Import:          CreationParams{},
	Export:          ExportParams{},
	Rekey:           RekeyParams{},
	RecoveryTest:    RecoveryTestParams{},
}

// Takes reports whether the operations of a kind have parameters of type P.
func Takes[P Params](kind Kind) bool {
	params, hasParams := paramsByKind[kind]
	if !hasParams {
		params = NoParams{}
	}

	_, isP := params.(P)
	return isP
}

// With returns the record with the given parameters, which may be nil.
func (r Record) With(params Params) Record {
	if params != nil {
		params.writeTo(&r)
	}
	return r
}

// Header is what the operations of all kinds have. Record describes its fields.
type Header struct {
	ID        string
	Kind      Kind
	Node      string
	Started   time.Time
	Committed bool
}

// Header returns the record without its parameters.
func (r Record) Header() Header {
	return Header{ID: r.ID, Kind: r.Kind, Node: r.Node, Started: r.Started, Committed: r.Committed}
}

// Is reports whether a record describes this operation.
func (h Header) Is(r Record) bool { return h.ID == r.ID && h.Kind == r.Kind }

// Stored is a Record, as the code for its kind sees it.
type Stored[P any] struct {
	Header
	Params P
}

// As reads a record whose kind takes P.
func As[P StoredParams[P]](r Record) Stored[P] {
	var params P
	return Stored[P]{Header: r.Header(), Params: params.readFrom(r)}
}

// NoParams are the parameters of a kind that needs none.
type NoParams struct{}

func (NoParams) writeTo(*Record) {}

func (NoParams) readFrom(Record) NoParams { return NoParams{} }

// RebootParams are the parameters of Reboot.
type RebootParams struct {
	StopTimeout time.Duration // zero for the guest's own
}

func (p RebootParams) writeTo(r *Record) {
	r.StopTimeout = p.StopTimeout
}

func (RebootParams) readFrom(r Record) RebootParams {
	return RebootParams{StopTimeout: r.StopTimeout}
}

// ChangeParams are the parameters of Change.
type ChangeParams struct {
	Hardware   []byte            // the hash of the new hardware, if it changes
	Protection *specs.Protection // set together with Hardware
	Pending    *specs.Pending    // stored together with Protection
	ChangesCD  bool
	Supersedes Kind // a kind of operation that the commit point ends
}

func (p ChangeParams) writeTo(r *Record) {
	r.Hardware = p.Hardware
	r.Protection = p.Protection
	r.Pending = p.Pending
	r.ChangesCD = p.ChangesCD
	r.Supersedes = p.Supersedes
}

func (ChangeParams) readFrom(r Record) ChangeParams {
	return ChangeParams{
		Hardware:   r.Hardware,
		Protection: r.Protection,
		Pending:    r.Pending,
		ChangesCD:  r.ChangesCD,
		Supersedes: r.Supersedes,
	}
}

// RenameParams are the parameters of Rename.
type RenameParams struct {
	Name       string
	FormerName string
}

func (p RenameParams) writeTo(r *Record) {
	r.Name = p.Name
	r.FormerName = p.FormerName
}

func (RenameParams) readFrom(r Record) RenameParams {
	return RenameParams{Name: r.Name, FormerName: r.FormerName}
}

// DiskFileParams are the parameters of AddDisk and RemoveDisk.
type DiskFileParams struct {
	Disk        string
	File        string // on the node where the operation began
	DeletesFile bool   // the user has asked for that, or the operation has created File
}

func (p DiskFileParams) writeTo(r *Record) {
	r.Disk = p.Disk
	r.File = p.File
	r.DeletesFile = p.DeletesFile
}

func (DiskFileParams) readFrom(r Record) DiskFileParams {
	return DiskFileParams{Disk: r.Disk, File: r.File, DeletesFile: r.DeletesFile}
}

// GrowDiskParams are the parameters of GrowDisk.
type GrowDiskParams struct {
	Disk string
	Size int64
}

func (p GrowDiskParams) writeTo(r *Record) {
	r.Disk = p.Disk
	r.Size = p.Size
}

func (GrowDiskParams) readFrom(r Record) GrowDiskParams {
	return GrowDiskParams{Disk: r.Disk, Size: r.Size}
}

// MoveDiskParams are the parameters of MoveDisk and MoveReplicaDisk.
type MoveDiskParams struct {
	Disk string
	File string // the new file
}

func (p MoveDiskParams) writeTo(r *Record) {
	r.Disk = p.Disk
	r.File = p.File
}

func (MoveDiskParams) readFrom(r Record) MoveDiskParams {
	return MoveDiskParams{Disk: r.Disk, File: r.File}
}

// RestoreParams are the parameters of Restore.
type RestoreParams struct {
	Snapshot string // its name
	Starts   bool   // the guest is started at the end
}

func (p RestoreParams) writeTo(r *Record) {
	r.Source = p.Snapshot
	r.Starts = p.Starts
}

func (RestoreParams) readFrom(r Record) RestoreParams {
	return RestoreParams{Snapshot: r.Source, Starts: r.Starts}
}

// ProtectParams are the parameters of Protect.
type ProtectParams struct {
	Protection *specs.Protection
	OnCrash    string
	Failback   string
}

func (p ProtectParams) writeTo(r *Record) {
	r.Protection = p.Protection
	r.OnCrash = p.OnCrash
	r.Failback = p.Failback
}

func (ProtectParams) readFrom(r Record) ProtectParams {
	return ProtectParams{Protection: r.Protection, OnCrash: r.OnCrash, Failback: r.Failback}
}

// MoveParams are the parameters of Migrate, its Preview, and MoveReplica.
type MoveParams struct {
	Destination string // a node
}

func (p MoveParams) writeTo(r *Record) {
	r.Destination = p.Destination
}

func (MoveParams) readFrom(r Record) MoveParams {
	return MoveParams{Destination: r.Destination}
}

// MoveSiteParams are the parameters of MoveSite.
type MoveSiteParams struct {
	Site        string
	Name        string // of the guest at that site
	StopTimeout time.Duration
	Starts      bool   // the guest was meant to run
	Point       string // the guest's last recovery point
	Holder      string // the site that begins a tenure with Point
	Generation  uint64 // of that tenure
}

func (p MoveSiteParams) writeTo(r *Record) {
	r.Source = p.Site
	r.Name = p.Name
	r.StopTimeout = p.StopTimeout
	r.Starts = p.Starts
	r.Point = p.Point
	r.Holder = p.Holder
	r.Generation = p.Generation
}

func (MoveSiteParams) readFrom(r Record) MoveSiteParams {
	return MoveSiteParams{
		Site:        r.Source,
		Name:        r.Name,
		StopTimeout: r.StopTimeout,
		Starts:      r.Starts,
		Point:       r.Point,
		Holder:      r.Holder,
		Generation:  r.Generation,
	}
}

// RemoveParams are the parameters of Remove.
type RemoveParams struct {
	DiscardsEdits bool // disks that were edited after the guest had left the site are deleted too
}

func (p RemoveParams) writeTo(r *Record) {
	r.Force = p.DiscardsEdits
}

func (RemoveParams) readFrom(r Record) RemoveParams {
	return RemoveParams{DiscardsEdits: r.Force}
}

// CreationParams are the parameters of Create, Clone and Import.
type CreationParams struct {
	Name              string
	Guest             string // the UUID of the new guest, once its files are complete
	FormerName        string // of a removed guest that is restored
	Destination       string // the node of a clone, unless it stays
	Starts            bool   // the guest is started at the end
	Force             bool
	Resume            *SavedMemory // what the guest starts from, if it does not boot
	Target            string       // the backup target that has Backup
	Backup            string       // the ID of the backup whose schedule the guest gets
	TemporarySnapshot string       // the ID or the name of a snapshot that exists only for the operation
}

func (p CreationParams) writeTo(r *Record) {
	r.Name = p.Name
	r.Guest = p.Guest
	r.FormerName = p.FormerName
	r.Destination = p.Destination
	r.Starts = p.Starts
	r.Force = p.Force
	r.Resume = p.Resume
	r.Source = p.Target
	r.Backup = p.Backup
	r.TemporarySnapshot = p.TemporarySnapshot
}

func (CreationParams) readFrom(r Record) CreationParams {
	return CreationParams{
		Name:              r.Name,
		Guest:             r.Guest,
		FormerName:        r.FormerName,
		Destination:       r.Destination,
		Starts:            r.Starts,
		Force:             r.Force,
		Resume:            r.Resume,
		Target:            r.Source,
		Backup:            r.Backup,
		TemporarySnapshot: r.TemporarySnapshot,
	}
}

// ExportParams are the parameters of Export.
type ExportParams struct {
	Name              string // of the guest
	TemporarySnapshot string // the name of a snapshot that exists only for the operation
}

func (p ExportParams) writeTo(r *Record) {
	r.Name = p.Name
	r.TemporarySnapshot = p.TemporarySnapshot
}

func (ExportParams) readFrom(r Record) ExportParams {
	return ExportParams{Name: r.Name, TemporarySnapshot: r.TemporarySnapshot}
}

// RekeyParams are the parameters of Rekey.
type RekeyParams struct {
	Target     string
	Repository string // its ID
	KeyDigest  string // the hash of the new key
}

func (p RekeyParams) writeTo(r *Record) {
	r.Source = p.Target
	r.Repository = p.Repository
	r.KeyDigest = p.KeyDigest
}

func (RekeyParams) readFrom(r Record) RekeyParams {
	return RekeyParams{Target: r.Source, Repository: r.Repository, KeyDigest: r.KeyDigest}
}

// RecoveryTestParams are the parameters of RecoveryTest.
type RecoveryTestParams struct {
	Guests []string // the UUIDs of the guests that exist only for the test
}

func (p RecoveryTestParams) writeTo(r *Record) {
	r.Guests = p.Guests
}

func (RecoveryTestParams) readFrom(r Record) RecoveryTestParams {
	return RecoveryTestParams{Guests: r.Guests}
}
