package sweep

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

// operation is a row of the table from which the sweep and the random test take their requests.
type operation struct {
	name    string
	level   string // of the guest in the sweep; the default is restart
	toThird bool   // the destination is not the guest's partner, which takes three hosts
	copies  bool   // the new guest has the settings and the data of the old one
	content content
	prepare []step // precede the request, and are not interrupted in the sweep
	lead    step   // precedes the request as well, but the site does not come to rest after it
	request step
	resume  step // follows the fault, if the operation halts for a person by design
	changes func(*call) facts
	// readmit is set if the last node is off from the lead on. It follows the fault, and brings that node back.
	readmit func(_ context.Context, _ *call, hasSucceeded bool) error
}

// content says what an operation promises about the data of the disk named data.
type content int

const (
	noContent     content = iota
	wholeOrAbsent         // if the guest has the disk, it has the image's data
	alwaysKept            // in addition, a host keeps that data if the guest lacks the disk
)

type step func(context.Context, *call) error

// call holds the arguments of an operation.
type call struct {
	*site
	client      *api.Client // of the host that gets the request
	host        string
	id, name    string // of the guest
	destination string
	unused      string // an ID for a new guest, or a suffix for a new name
	size        guestSize
	growth      int64
	before      facts  // in the sweep
	version     string // of an upgrade
	captured    span   // when prepare took a snapshot, export or backup
}

const dataDiskSize = 1 << 20

var operations = []operation{
	{name: "create", request: create, changes: func(c *call) facts { return newGuestFacts(c.unused, specs.ProtectRestart, c.size) }},
	{name: "remove", request: removeGuest, changes: sets("", "")},
	{name: "start", prepare: []step{kill}, request: start, changes: sets("/run", yes)},
	{name: "start-pending", prepare: []step{deferDisk, kill}, lead: nothing, request: start, changes: sets("/run", yes)},
	{name: "kill", request: kill, changes: sets("/run", "")},
	{name: "migrate", request: migrate(api.MovePrecopy), changes: movesOwner},
	{name: "migrate-resume", level: specs.ProtectResume, request: migrate(api.MovePrecopy), changes: movesOwner},
	{name: "migrate-unprotected", level: specs.ProtectNone, request: migrate(api.MovePrecopy), changes: movesOwner},
	{name: "migrate-to-third", toThird: true, request: migrate(api.MovePrecopy), changes: movesOwner},
	{name: "migrate-postcopy", request: migrate(api.MovePostcopy), changes: movesOwner},
	{name: "migrate-offline", prepare: []step{kill}, request: migrate(""), changes: movesOwner},
	{name: "move-replica", toThird: true, request: moveReplica, changes: func(c *call) facts {
		return facts{c.id + "/replica-on": c.destination, c.id + "/replica": c.destination}
	}},
	{name: "disk-add", request: addDisk, changes: sets("/data", fmt.Sprint(dataDiskSize))},
	{name: "disk-add-image", content: wholeOrAbsent, request: addImage, changes: sets("/data", fmt.Sprint(smallGuest.data))},
	{name: "disk-grow", request: growDisk, changes: func(c *call) facts { return facts{c.id + "/disk0": fmt.Sprint(c.size.disk + c.growth)} }},
	{name: "disk-move", request: moveDisk(false), changes: sets("/disk0/pool", poolName)},
	{name: "disk-move-replica", request: moveDisk(true), changes: sets("/disk0/replica-pool", poolName)},
	{name: "disk-remove", prepare: []step{addDisk}, request: removeDisk, changes: sets("/data", "")},
	{name: "disk-remove-stopped", prepare: []step{addDisk, kill}, request: removeDisk, changes: sets("/data", "")},
	{name: "disk-detach", content: alwaysKept, prepare: []step{addImage}, request: detachDisk, changes: sets("/data", "")},
	{name: "restore", content: alwaysKept, prepare: []step{snapshot, addImage}, request: restore, changes: func(c *call) facts {
		return facts{c.id + "/restored": yes, c.id + "/data": ""}
	}},
	{name: "instant-restore", copies: true, prepare: []step{backUp}, request: restoreInstantly, changes: createsCopy(yes)},
	{name: "instant-restore-stopped", copies: true, prepare: []step{backUp}, lead: restoreAndKill, request: nothing, changes: createsCopy("")},
	{name: "clone", copies: true, request: clone, changes: createsCopy("")},
	{name: "clone-elsewhere", copies: true, request: cloneElsewhere, changes: func(c *call) facts {
		return createsCopy(yes)(c).with(facts{c.unused + "/owner": c.destination})
	}},
	{name: "import", copies: true, prepare: []step{export}, request: importGuest, changes: createsCopy("")},
	{name: "rotate-keys", request: rotateKeys, changes: rotatesOnce},
	{name: "revoke", lead: stealLastNode, request: revokeLastNode, readmit: readmitLastNode, changes: func(*call) facts { return nil }},
	{name: "rekey", prepare: []step{backUp}, lead: nothing, request: rekey, changes: func(*call) facts { return facts{rekeyedFact: yes} }},
	{name: "upgrade", lead: stagePackages, request: upgradeSite, resume: resumeUpgrade, changes: upgradesAllHosts},
	{name: "rename", request: renameGuest, changes: func(c *call) facts { return facts{c.id: c.id + "-" + c.unused} }},
	{name: "protect", level: specs.ProtectNone, request: setLevel(specs.ProtectRestart), changes: sets("/level", specs.ProtectRestart)},
	{name: "unprotect", request: setLevel(specs.ProtectNone), changes: sets("/level", specs.ProtectNone)},
	{name: "level-up", request: setLevel(specs.ProtectResume), changes: sets("/level", specs.ProtectResume)},
	{name: "level-down", level: specs.ProtectResume, request: setLevel(specs.ProtectRestart), changes: sets("/level", specs.ProtectRestart)},
	{name: "drain", request: drain, changes: func(c *call) facts { return facts{c.host + "/maintenance": yes, c.id + "/owner": c.destination} }},
}

func operationsOn(hosts int) []operation {
	return slices.DeleteFunc(slices.Clone(operations), func(op operation) bool { return op.toThird && hosts < 3 })
}

func findOperation(name string) (operation, error) {
	if i := slices.IndexFunc(operations, func(op operation) bool { return op.name == name }); i >= 0 {
		return operations[i], nil
	}
	return operation{}, fmt.Errorf("no operation is named %q", name)
}

func sets(property, value string) func(*call) facts {
	return func(c *call) facts { return facts{c.id + property: value} }
}

func movesOwner(c *call) facts { return facts{c.id + "/owner": c.destination} }

func createsCopy(run string) func(*call) facts {
	return func(c *call) facts { return facts{c.unused: c.unused, c.unused + "/run": run} }
}

func newGuestFacts(id, level string, size guestSize) facts {
	return facts{id: id, id + "/level": level, id + "/run": "", id + "/disk0": fmt.Sprint(size.disk)}
}

func ignoreProgress[T any](T) error { return nil }

func errorOf[T any](_ T, err error) error { return err }

func (c *call) createGuest(ctx context.Context, name, level, replicaOn string) error {
	image, err := c.image(c.size)
	if err != nil {
		return err
	}
	spec, err := json.Marshal(map[string]any{
		"name": name, "memory": c.size.memory, "firmware": "bios", "protection": map[string]string{"level": level, "replica_on": replicaOn},
		"disks": []any{map[string]any{"image": image, "size": c.size.disk, "format": "raw"}},
	})
	if err != nil {
		return err
	}
	return errorOf(c.client.Create(ctx, spec))
}

func create(ctx context.Context, c *call) error {
	return c.createGuest(ctx, c.unused, specs.ProtectRestart, "")
}

func removeGuest(ctx context.Context, c *call) error { return c.client.Remove(ctx, c.name, true) }

func start(ctx context.Context, c *call) error {
	return errorOf(c.client.Act(ctx, c.name, api.Start, 0))
}

func kill(ctx context.Context, c *call) error { return errorOf(c.client.Act(ctx, c.name, api.Kill, 0)) }

func migrate(mode string) step {
	return func(ctx context.Context, c *call) error {
		return errorOf(c.client.Migrate(ctx, c.name, api.MigrationOptions{To: c.destination, Mode: mode}, ignoreProgress))
	}
}

func (c *call) setProtection(ctx context.Context, key, value string) error {
	return errorOf(c.client.Change(ctx, c.name, fmt.Appendf(nil, `{"protection": {%q: %q}}`, key, value)))
}

func moveReplica(ctx context.Context, c *call) error {
	return c.setProtection(ctx, "replica_on", c.destination)
}

func setLevel(level string) step {
	return func(ctx context.Context, c *call) error {
		if now := time.Now(); level == specs.ProtectResume {
			c.promise(c.id, func(p *promise) { p.checkpoints = append(p.checkpoints, knownCheckpoint{now, now}) })
		}
		return c.setProtection(ctx, "level", level)
	}
}

func deferDisk(ctx context.Context, c *call) error {
	return errorOf(api.DeviceClient{Client: c.client}.AddOrDefer(ctx, c.name, "disks", map[string]any{"name": "data", "size": dataDiskSize, "bus": "sata"}))
}

func addDisk(ctx context.Context, c *call) error {
	return errorOf(api.DeviceClient{Client: c.client}.Add(ctx, c.name, "disks", map[string]any{"name": "data", "size": dataDiskSize}))
}

func addImage(ctx context.Context, c *call) error {
	image, err := c.image(smallGuest)
	if err != nil {
		return err
	}
	disk := map[string]any{"name": "data", "image": image, "size": smallGuest.data, "format": "raw"}
	return errorOf(api.DeviceClient{Client: c.client}.Add(ctx, c.name, "disks", disk))
}

func detachDisk(ctx context.Context, c *call) error {
	return errorOf(api.DeviceClient{Client: c.client}.Remove(ctx, c.name, "disks", "data", false))
}

func growDisk(ctx context.Context, c *call) error {
	return errorOf(c.client.ResizeDisk(ctx, c.name, "disk0", fmt.Sprint(c.size.disk+c.growth)))
}

func moveDisk(replica bool) step {
	return func(ctx context.Context, c *call) error {
		return errorOf(c.client.MoveDisk(ctx, c.name, "disk0", api.DiskMoveOptions{Pool: poolName, Replica: replica}, ignoreProgress))
	}
}

func removeDisk(ctx context.Context, c *call) error {
	return errorOf(api.DeviceClient{Client: c.client}.Remove(ctx, c.name, "disks", "data", true))
}

func (c *call) capture(take func() error) error {
	c.captured.from = cmp.Or(c.captured.from, time.Now()) // an earlier attempt may have succeeded unnoticed
	err := take()
	if err == nil {
		c.captured.to = time.Now()
	}
	return err
}

func snapshot(ctx context.Context, c *call) error {
	return c.capture(func() error {
		return errorOf(c.client.TakeSnapshot(ctx, c.name, api.SnapshotOptions{Name: c.unused}, ignoreProgress))
	})
}

func restore(ctx context.Context, c *call) error {
	c.promise(c.id, func(p *promise) { p.restores = append(p.restores, restoreRequest{time.Now(), c.captured}) })
	return errorOf(c.client.RestoreSnapshot(ctx, c.name, c.unused, api.RestoreOptions{}, ignoreProgress))
}

// expectCopy announces a copy of the captured guest or, if nothing was captured, of the present one.
func (c *call) expectCopy() {
	now, resumes := time.Now(), false
	c.promise(c.id, func(p *promise) { resumes = len(p.checkpoints) > 0 })
	c.promise(c.unused, func(p *promise) {
		if p.source, p.copied = c.id, cmp.Or(p.copied, c.captured, span{from: now}); resumes { // the copy has the same level
			p.checkpoints = append(p.checkpoints, knownCheckpoint{now, now})
		}
	})
}

func backUp(ctx context.Context, c *call) error {
	client := api.BackupClient{Client: c.client}
	targets, err := client.Places(ctx)
	if err == nil && len(targets) == 0 {
		dir := filepath.Join(c.scratch, targetName)
		err = errors.Join(os.MkdirAll(dir, 0o700), errorOf(client.AddPlace(ctx, api.BackupTargetOptions{Name: targetName, URL: "dir:" + dir, Key: oldTargetKey})))
	}
	if err != nil {
		return err
	}
	return c.capture(func() error {
		return errorOf(client.Run(ctx, c.name, api.BackupOptions{Place: targetName, NoMemory: true}, ignoreProgress))
	})
}

func restoreInstantly(ctx context.Context, c *call) error {
	c.captured.to = time.Time{} // the newest backup may be a later one
	c.expectCopy()
	options := api.BackupRestoreOptions{As: c.unused, Instant: true, Start: true}
	return errorOf(api.BackupClient{Client: c.client}.Restore(ctx, c.name, options, ignoreProgress))
}

// restoreAndKill stops a guest before its disks are streamed, unless the streaming is quicker.
func restoreAndKill(ctx context.Context, c *call) error {
	if err := restoreInstantly(ctx, c); err != nil {
		return err
	}
	return errorOf(c.client.Act(ctx, c.unused, api.Kill, 0))
}

func nothing(context.Context, *call) error { return nil }

func clone(ctx context.Context, c *call) error {
	c.expectCopy()
	return errorOf(c.client.CloneVM(ctx, c.name, api.CloneOptions{Name: c.unused}, ignoreProgress))
}

func cloneElsewhere(ctx context.Context, c *call) error {
	c.expectCopy()
	return errorOf(c.client.CloneVM(ctx, c.name, api.CloneOptions{Name: c.unused, Node: c.destination, Start: true}, ignoreProgress))
}

func (c *call) exportPath() string { return filepath.Join(c.scratch, c.unused+".vmctl") }

func export(ctx context.Context, c *call) error {
	v, err := c.client.VM(ctx, c.name)
	if err != nil {
		return err
	}
	owner := cmp.Or(c.clients[c.Node(v.Owner)], c.client) // an export is not forwarded
	return c.capture(func() error {
		return errorOf(owner.ExportGuest(ctx, c.name, api.ExportOptions{Path: c.exportPath(), NoMemory: true}, ignoreProgress))
	})
}

func importGuest(ctx context.Context, c *call) error {
	c.expectCopy()
	return errorOf(c.client.ImportGuest(ctx, api.ImportOptions{Path: c.exportPath(), Name: c.unused}, ignoreProgress))
}

func renameGuest(ctx context.Context, c *call) error {
	return errorOf(c.client.Rename(ctx, c.name, c.id+"-"+c.unused))
}

func drain(ctx context.Context, c *call) error {
	result, err := c.client.Maintenance(ctx, true)
	if err == nil && len(result.Stay) > 0 {
		return fmt.Errorf("guests have stayed: %v", result.Stay)
	}
	return err
}
