package attachments

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/service"
	"vmctl/node/service/guests"
	"vmctl/node/service/snapshots"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm/nbd"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// Archive is a kind of place with stored disks: the hosts' snapshots, the backup targets or the recovery points.
type Archive interface {
	// FindStored returns the snapshots that a user can mean. It may return some together with an error.
	FindStored(ctx context.Context, g *guest.Guest, reference string) ([]snapshots.Stored, error)
	// OpenAttached returns nil if the archive does not have the disk.
	OpenAttached(ctx context.Context, a specs.Attachment) (*snapshots.DiskReader, error)
}

// Attacher attaches stored disks to guests, and serves them to QEMU.
type Attacher struct {
	service.Base
	editor   *guests.Editor
	archives []Archive
	planned  sync.Map // the servedDisks that no spec has yet

	alarmMu  sync.Mutex
	failures map[*attachedDevice]string
}

// NewAttacher returns an Attacher. The first archive that has a snapshot provides it.
func NewAttacher(base service.Base, editor *guests.Editor, archives ...Archive) *Attacher {
	return &Attacher{Base: base, editor: editor, archives: archives, failures: map[*attachedDevice]string{}}
}

// Attach gives a guest a disk of a snapshot, a backup or a recovery point.
func (at *Attacher) Attach(ctx context.Context, guestName string, o api.AttachOptions) (api.VM, error) {
	g, err := at.OwnedGuest(guestName)
	if err != nil {
		return api.VM{}, err
	}
	a, err := at.find(ctx, g, o.From)
	if err == nil {
		err = at.checkReadable(ctx, a)
	}
	if err != nil {
		return api.VM{}, service.Prefixed("attach a disk to "+g.Name(), err)
	}
	defer func() { at.planned.Delete(servedDisk{g.ID, a}) }()
	v, err := at.editor.Reconfigure(ctx, g.ID, operation.Change, false, func(g *guest.Guest) (guests.SpecChange, error) {
		spec := g.Spec()
		for a.Slot = 1; slices.ContainsFunc(spec.Attachments, func(other specs.Attachment) bool { return other.Slot == a.Slot }); {
			a.Slot++
		}
		a.Name = cmp.Or(o.Name, fmt.Sprint("stored", a.Slot))
		a.Bus = spec.AttachmentBus()
		at.planned.Store(servedDisk{g.ID, a}, true)
		spec.Attachments = append(slices.Clone(spec.Attachments), a)
		return guests.SpecChange{Spec: spec}, nil
	})
	if err == nil {
		v.Warnings = append(v.Warnings, fmt.Sprintf("the disk is read-only, and has the serial number %s. Remove it before the guest reboots, "+
			"because its file systems may have the UUIDs of the guest's own: `vmctl vm disk rm %s %[1]s`", a.Name, v.Name))
	}
	return v, err
}

// find resolves SNAPSHOT[:DISK].
func (at *Attacher) find(ctx context.Context, g *guest.Guest, from string) (specs.Attachment, error) {
	reference, diskName, _ := strings.Cut(from, ":")
	var found []snapshots.Stored
	var failure error
	for i := 0; i < len(at.archives) && len(found) == 0; i++ {
		var err error
		found, err = at.archives[i].FindStored(ctx, g, reference)
		failure = cmp.Or(failure, err)
	}
	switch {
	case len(found) == 0 && failure != nil:
		return specs.Attachment{}, service.Prefixed(fmt.Sprintf("%.70q is not in the targets that can be read", reference), failure)
	case len(found) == 0:
		return specs.Attachment{}, api.Errorf(api.NotFound, "there is no snapshot, backup or recovery point %.70q", reference).
			WithHint("See `vmctl snapshot ls`, `vmctl backup ls` and `vmctl dr points`. Give at least %d characters of an ID.", snapshots.MinIDPrefix)
	case slices.ContainsFunc(found, func(other snapshots.Stored) bool { return other.ID != found[0].ID }):
		return specs.Attachment{}, api.Errorf(api.Conflict, "%s can mean several snapshots", reference).WithHint("Give the whole ID.")
	}
	var names []string
	disks := slices.DeleteFunc(slices.Clone(found[0].Disks), func(d snapshot.Disk) bool {
		return slices.ContainsFunc(g.Spec().Disks, func(own specs.Disk) bool { return own.Name == d.Name && own.IsFirmwareOrTPM() })
	})
	for _, d := range disks {
		if names = append(names, d.Name); d.Name == diskName || diskName == "" && len(disks) == 1 {
			return specs.Attachment{Store: found[0].Store, Guest: found[0].Guest, Snapshot: found[0].ID, Disk: d.Name, Size: specs.Size(d.Size)}, nil
		}
	}
	return specs.Attachment{}, api.Errorf(api.Usage, "%s has the disks %q", reference, names).WithHint("Name one of them: --from %s:DISK.", reference)
}

func (at *Attacher) checkReadable(ctx context.Context, a specs.Attachment) error {
	reader, err := at.open(ctx, a)
	if err != nil {
		return err
	}
	defer reader.Close()
	return reader.Read(ctx, make([]byte, min(512, a.Size)), 0)
}

func (at *Attacher) open(ctx context.Context, a specs.Attachment) (*snapshots.DiskReader, error) {
	for _, archive := range at.archives {
		if reader, err := archive.OpenAttached(ctx, a); reader != nil || err != nil {
			return reader, err
		}
	}
	return nil, fmt.Errorf("node %s cannot find snapshot %s", at.Node, a.Snapshot)
}

type servedDisk struct {
	guestID string
	specs.Attachment
}

// servePollInterval is well below the time for which QEMU waits for a socket.
const servePollInterval = 500 * time.Millisecond

// Run serves the attached disks of the guests that this node runs or could take over, until ctx is done.
func (at *Attacher) Run(ctx context.Context) {
	var slots sync.Map // a *sync.Mutex by socket, because a disk's successor starts before the disk has stopped
	task.ForEach(ctx, servePollInterval, func() (disks []servedDisk) {
		at.planned.Range(func(disk, _ any) bool { disks = append(disks, disk.(servedDisk)); return true })
		for _, g := range at.Guests.ListInvolved() {
			for _, a := range g.Spec().Attachments {
				disks = append(disks, servedDisk{g.ID, a})
			}
		}
		return disks
	}, func(ctx context.Context, disk servedDisk) {
		g := at.Guests.Get(disk.guestID)
		if g == nil {
			return
		}
		socket := g.Layout.AttachmentSocket(disk.Slot)
		slot, _ := slots.LoadOrStore(socket, new(sync.Mutex))
		slot.(*sync.Mutex).Lock()
		defer slot.(*sync.Mutex).Unlock()
		device := newDevice(ctx, at, g, disk.Attachment)
		defer func() { device.drop(device.reader.Load()) }()
		defer task.Start(ctx, device.watchFailures)()
		for ; ctx.Err() == nil; wait.Sleep(ctx, time.Second) {
			listener, err := nbd.ListenForQEMU(socket)
			if err == nil {
				err = nbd.NewServer(map[string]nbd.Export{"": {Device: device, ReadOnly: true}}, g.Log).Serve(ctx, listener)
			}
			if err != nil && ctx.Err() == nil {
				g.Log.Warn("cannot serve an attached disk", "disk", disk.Name, "error", err)
			}
		}
	})
}
