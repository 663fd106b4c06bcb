package snapshots_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/node/service/agenttest"
	"vmctl/snapshot/repository/damagetest"
	"vmctl/store/seedtest"
	"vmctl/vm/specs"
)

const chunk = ledger.ChunkSize

// modelledGuest is the stopped, protected guest db, with the content that its disks must have.
type modelledGuest struct {
	*agenttest.Site
	random    *rand.Rand
	id        string
	disks     [][]byte
	snapshots map[string][][]byte
	names     []string // of the snapshots, oldest first
}

// withModelledGuest gives the guest a disk that is full, and one with holes that ends within a chunk.
func withModelledGuest(t *testing.T, hosts int, seed uint64, test func(*testing.T, *modelledGuest)) {
	agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
		m := &modelledGuest{Site: s, random: rand.New(rand.NewPCG(seedtest.Seed(), seed)), snapshots: map[string][][]byte{}}
		spec := agenttest.Spec("db", specs.ProtectNone)
		for _, size := range []specs.Size{2 * specs.MiB, specs.MiB + 1536} {
			spec.Disks = append(spec.Disks, specs.Disk{Size: size, Format: specs.FormatRaw})
			m.disks = append(m.disks, make([]byte, size))
		}
		m.id = s.A.MustCreate(spec)
		m.edit(0, 0, m.randomBytes(len(m.disks[0])))
		m.edit(1, 3*chunk, m.randomBytes(chunk))

		s.Must(s.A.Set("db", "protection: {level: restart}", false))
		m.wantContent()
		test(t, m)
	})
}

func (m *modelledGuest) randomBytes(n int) []byte {
	data := make([]byte, n)
	for i := range data {
		data[i] = byte(m.random.Uint32())
	}
	return data
}

func (m *modelledGuest) owner() *agenttest.Agent { return m.Agent(m.A.Show("db").Owner) }

func (m *modelledGuest) guest() *guest.Guest { return m.owner().Guests.Get(m.id) }

func (m *modelledGuest) pathOn(host *agenttest.Agent, disk int) string {
	g := host.Guests.Get(m.id)
	return g.DiskFile(g.Spec().Disks[disk]).Path
}

// edit changes a disk like another program.
func (m *modelledGuest) edit(disk, offset int, data []byte) {
	m.Must(overwrite(m.pathOn(m.owner(), disk), offset, data))
	copy(m.disks[disk][offset:], data)
}

func overwrite(path string, offset int, data []byte) error {
	image, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = image.WriteAt(data, int64(offset))
	return errors.Join(err, image.Close())
}

// write changes a disk as a run of the guest would, which the stand-in for QEMU cannot do.
func (m *modelledGuest) write(disk, offset int, data []byte) {
	g := m.guest()
	name := g.Spec().Disks[disk].Name
	g.Ledger().InvalidateModifiedImages()
	g.Ledger().RecordUnreplicatedWrite(name, int64(offset), int64(len(data)))
	m.edit(disk, offset, data)
	m.Must(g.Ledger().UpdateImageFingerprint(name))
}

func cloneDisks(disks [][]byte) (copies [][]byte) {
	for _, content := range disks {
		copies = append(copies, slices.Clone(content))
	}
	return copies
}

func (m *modelledGuest) remember(name string) {
	m.snapshots[name] = cloneDisks(m.disks)
	m.names = append(m.names, name)
}

func (m *modelledGuest) snapshot(name string) {
	clitest.MustRun(m.owner(), "vmctl snapshot create db "+name)
	m.remember(name)
}

func (m *modelledGuest) restore(name string, discards bool) (api.SnapshotProgress, error) {
	options := api.RestoreOptions{DiscardCurrent: discards}
	work, err := m.owner().Client.RestoreSnapshot(m.T.Context(), "db", name, options, agenttest.IgnoreProgress)
	if err != nil {
		return work, err
	}

	if !discards {
		m.remember(work.Kept)
	}
	m.disks = cloneDisks(m.snapshots[name])
	return work, nil
}

func (m *modelledGuest) checkContentOn(host *agenttest.Agent) error {
	for i, want := range m.disks {
		got, err := os.ReadFile(m.pathOn(host, i))
		if err != nil || !bytes.Equal(got, want) {
			return errors.Join(fmt.Errorf("disk %d on %s has the wrong content", i, host.Node), err)
		}
	}
	return nil
}

// wantContent checks the owner's disks, and the replica as soon as it counts as current. No patch may be left.
func (m *modelledGuest) wantContent() {
	m.T.Helper()
	m.Must(m.checkContentOn(m.owner()))

	var partner string
	m.Must(m.Await(time.Minute, func() error {
		shown := m.owner().Show("db").Redundancy
		isEdited, err := m.guest().Primary.HasEditedImages(m.T.Context())
		if shown == nil || !shown.ReplicaCurrent || isEdited || err != nil {
			return errors.Join(errors.New("the replica is not current"), err)
		}
		partner = shown.Partner
		return nil
	}))
	m.Must(m.checkContentOn(m.Agent(partner)))

	left, _ := filepath.Glob(filepath.Join(m.guest().Layout.DisksDir(), "*patch*"))
	if len(left) > 0 {
		m.T.Errorf("%v are left", left)
	}
}

// wantCost checks what the next resync and the next snapshot will read.
func (m *modelledGuest) wantCost(restoredBytes, want int64) {
	m.T.Helper()
	g := m.guest()
	sizes := map[string]int64{}
	for i, d := range g.Spec().Disks {
		sizes[d.Name] = int64(len(m.disks[i]))
	}

	var toResync int64
	for name, chunks := range g.Ledger().SetDiskSizes(sizes) {
		for r := range chunks.ByteRanges(sizes[name]) {
			toResync += r.Len()
		}
		changed, isKnown := g.Ledger().ChangedSinceSnapshot(g.State().Record().Snapshots[0], name)
		if !isKnown || !changed.Empty() {
			m.T.Errorf("the next snapshot reads disk %s", name)
		}
	}
	if restoredBytes != want || toResync != want || g.Ledger().ReplicaResyncState().Generation == "" {
		m.T.Errorf("%d bytes were restored, and %d are to be resynced; want %d", restoredBytes, toResync, want)
	}
}

func TestRestoreCostsWhatDiffers(t *testing.T) {
	for name, c := range map[string]struct {
		discards bool
		prepare  func(*modelledGuest)
	}{
		"saving the state":     {false, func(*modelledGuest) {}},
		"discarding the state": {true, func(*modelledGuest) {}},
		"after a migration":    {true, func(m *modelledGuest) { clitest.MustRun(m.A, "vmctl migrate db") }},
		"after many snapshots": {true, func(m *modelledGuest) {
			for i := range 5 {
				m.snapshot(fmt.Sprint("later", i))
			}
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withModelledGuest(t, 2, 0, func(t *testing.T, m *modelledGuest) {
				m.snapshot("first")
				m.write(0, 5*chunk+100, m.randomBytes(chunk))
				m.wantContent()
				time.Sleep(time.Minute)
				c.prepare(m)
				m.wantContent()

				work, err := m.restore("first", c.discards)
				m.Must(err)
				m.wantCost(work.DoneBytes, 2*chunk)
				m.wantContent()
				if kept := m.owner().Show("db").Kept; len(kept) > 0 {
					t.Errorf("there are diverged disks: %v", kept)
				}
			})
		})
	}
}

// randomChange returns a range of a disk with new content, which is zero in one case of four.
func (m *modelledGuest) randomChange() (disk, offset int, data []byte) {
	disk = m.random.IntN(len(m.disks))
	size := len(m.disks[disk])
	length := 1 + m.random.IntN([]int{512, 3 * chunk, 3 * chunk, size}[m.random.IntN(4)])
	offset = min(m.random.IntN(size), size-length)
	if m.random.IntN(4) == 0 {
		return disk, offset, make([]byte, length)
	}
	return disk, offset, m.randomBytes(length)
}

func TestRestoreGivesTheSnapshotsBytesAfterAnyHistory(t *testing.T) {
	for seed := range uint64(6) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			withModelledGuest(t, 2+int(seed%2), seed, func(t *testing.T, m *modelledGuest) {
				m.snapshot("first")
				for step := range 40 {
					m.takeRandomStep(step)
				}
			})
		})
	}
}

func (m *modelledGuest) takeRandomStep(step int) {
	switch choice := m.random.IntN(20); {
	case choice < 7:
		m.write(m.randomChange())
	case choice < 8:
		m.edit(m.randomChange())
	case choice < 11:
		m.snapshot(fmt.Sprint("step", step))
	case choice < 12 && len(m.names) > 1:
		clitest.MustRun(m.owner(), "vmctl snapshot rm db "+m.names[len(m.names)-1])
		m.names = m.names[:len(m.names)-1]
	case choice < 13:
		m.wantContent()
		time.Sleep(time.Minute) // for the copies of the snapshots
		clitest.MustRun(m.owner(), "vmctl migrate db")
	case choice < 14:
		m.owner().Restart()
		time.Sleep(10 * time.Second)
	default:
		_, err := m.restore(m.names[m.random.IntN(len(m.names))], m.random.IntN(2) == 0)
		m.Must(err)
		m.Must(m.checkContentOn(m.owner()))
		if m.random.IntN(2) == 0 { // otherwise the next steps meet an outdated replica
			m.wantContent()
		}
	}
}

func TestDamagedBlockFailsARestoreBeforeAnyChange(t *testing.T) {
	withModelledGuest(t, 2, 0, func(t *testing.T, m *modelledGuest) {
		m.Must(m.A.Set("db", "protection: {level: none}", false))
		time.Sleep(time.Minute)
		m.snapshot("first")
		for at := 0; at < len(m.disks[0]); at += 4 * chunk { // in every frame
			m.write(0, at, m.randomBytes(1))
		}
		m.Inject(agenttest.PowerCut, "b") // it would have spares
		damagetest.RotLargestPack(t, filepath.Join(m.A.StateDir, "snapshots"))

		_, err := m.restore("first", true)
		if err == nil || !strings.Contains(err.Error(), "damaged") {
			t.Errorf("the restore returns %v", err)
		}
		m.Must(m.checkContentOn(m.A))
	})
}

// interruptPatch ends the owner's agent in the restore of a snapshot, and leaves a disk half patched.
func (m *modelledGuest) interruptPatch(losesPatch bool) {
	m.snapshot("first")
	later := m.randomBytes(4 * chunk)
	m.write(0, 0, later)
	m.wantContent()

	g, path := m.guest(), m.pathOn(m.A, 0)
	var failure error
	m.OnStep(func(step agenttest.Step) *agenttest.Fault {
		if step.Host != "a" || step.Kind != agenttest.BeforeCommit || !g.State().LocalState().HasUnfinishedPatches() {
			return nil
		}

		failure = overwrite(path, 0, later[:chunk])
		if losesPatch {
			failure = errors.Join(failure, os.Rename(path+".patch", path+".away"))
		}
		return &agenttest.Fault{Kind: agenttest.AgentKill, Hosts: []string{"a"}}
	})
	_, err := m.restore("first", true)
	m.OnStep(nil)
	if err == nil {
		m.T.Fatal("the restore has written no patch")
	}
	m.Must(failure)
	m.disks = cloneDisks(m.snapshots["first"])
}

func TestInterruptedPatchIsFinished(t *testing.T) {
	withModelledGuest(t, 2, 0, func(t *testing.T, m *modelledGuest) {
		m.interruptPatch(false)
		m.Start("a")
		time.Sleep(10 * time.Second)
		m.wantContent()
	})
}

func TestHalfRestoredDiskIsNeitherCopiedNorStarted(t *testing.T) {
	withModelledGuest(t, 2, 0, func(t *testing.T, m *modelledGuest) {
		m.interruptPatch(true)
		m.Start("a")
		time.Sleep(time.Minute)

		for _, command := range []string{"snapshot create db half", "vm clone db half", "migrate db", "vm start db"} {
			result := clitest.Run(m.A, "vmctl "+command)
			if result.Err() == nil || !strings.Contains(result.Output(), "restore") {
				t.Errorf("%s: %s", command, result.Output())
			}
		}
		if m.A.Show("db").Redundancy.ReplicaCurrent {
			t.Error("the replica counts as current")
		}

		clitest.Run(m.A, "vmctl vm stop db")
		_, err := m.restore("first", true)
		m.Must(err)
		m.wantContent()
	})
}

func TestFormerOwnerFinishesItsPatch(t *testing.T) {
	withModelledGuest(t, 2, 0, func(t *testing.T, m *modelledGuest) {
		m.interruptPatch(true)
		m.Refuse(records.PurposeDisks) // or its disks would become the replica
		time.Sleep(10 * time.Second)
		clitest.MustRun(m.B, "vmctl ha promote db --confirm-peer-off --accept-loss")
		m.Start("a")
		time.Sleep(10 * time.Second)
		if m.A.Guests.Get(m.id).IsOwner() {
			t.Fatal("a still owns the guest")
		}

		path := m.pathOn(m.A, 0)
		m.Must(os.Rename(path+".away", path+".patch"))
		m.A.Restart()
		time.Sleep(10 * time.Second)
		m.Must(m.checkContentOn(m.A))
	})
}

func TestRestoreUndoesWritesThatFollowItsEstimate(t *testing.T) {
	withModelledGuest(t, 2, 0, func(t *testing.T, m *modelledGuest) {
		m.snapshot("first")
		m.write(0, 0, m.randomBytes(chunk))
		m.wantContent()

		g, path, hasWritten := m.guest(), m.pathOn(m.A, 0), false
		var failure error
		m.OnStep(func(step agenttest.Step) *agenttest.Fault {
			if step.Host == "a" && strings.Contains(step.Subject, "LocalState") && !hasWritten { // it lists the patches
				hasWritten = true
				g.Ledger().RecordUnreplicatedWrite("disk0", 7*chunk, 4)
				failure = errors.Join(overwrite(path, 7*chunk, []byte("late")), g.Ledger().UpdateImageFingerprint("disk0"))
			}
			return nil
		})
		work, err := m.restore("first", true)
		m.OnStep(nil)
		m.Must(errors.Join(err, failure))

		if !hasWritten || work.TotalBytes != chunk {
			t.Errorf("written: %t; the estimate has %d bytes", hasWritten, work.TotalBytes)
		}
		m.wantContent()
	})
}

func TestFullRestoreRepairsUntrackedDamage(t *testing.T) {
	for _, command := range []string{"snapshot restore db first --full", "backup restore db"} {
		withModelledGuest(t, 2, 0, func(t *testing.T, m *modelledGuest) {
			m.snapshot("first")
			client := api.BackupClient{Client: m.A.Client}
			_, err := client.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
			m.Must(err)
			clitest.MustRun(m.A, "vmctl backup run db")

			m.Must(overwrite(m.pathOn(m.A, 0), chunk, []byte("rot")))
			m.Must(m.guest().Ledger().UpdateImageFingerprint("disk0"))
			clitest.MustRun(m.A, "vmctl "+command)
			m.wantContent()
		})
	}
}
