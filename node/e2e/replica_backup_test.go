//go:build long

package e2e

import (
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
	"vmctl/store/seedtest"
)

var replicaBackupRandom = seedtest.New()

// waitForTargets waits until a host knows the given number of backup targets.
func (b *bench) knows(on *lab.Host, places int) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 30*time.Second, func() error {
		if list, err := (api.BackupClient{Client: on.API()}).Places(b.t.Context()); err != nil || len(list) != places {
			return api.Errorf(api.Failed, "%s knows of %+v: %v", on.Name, list, err)
		}
		return nil
	}))
}

// TestBackupOfTheReplica checks that the peer backs up a protected guest from its replica, without
// a snapshot on the owner, and that the backup restores. If the peer cannot reach the target, the
// data goes through the owner. If the peer is down, the owner backs up the guest itself.
func TestBackupOfTheReplica(t *testing.T) {
	b := newBench(t, "--protection", "resume")
	place := filepath.Join(t.TempDir(), "nas")
	b.must(os.Mkdir(place, 0o700))
	_, err := b.A.CLI(t.Context(), "backup", "place", "add", "nas", "dir:"+place)
	b.must(err)
	b.knows(b.B, 1)
	b.ear.Forget()
	first, _ := b.backedUp(b.A)
	b.worksOn(20)
	second, at := b.backedUp(b.A)
	if first.Node != b.B.Name || second.Node != b.B.Name || !second.Memory || second.StoredBytes > first.StoredBytes/2 {
		t.Errorf("backed up: %+v, %+v", first, second)
	}
	b.worksOn(20)
	if told := strings.Join(b.ear.All(), " "); strings.Contains(told, "snapshot-taken") || strings.Contains(told, "replication-lost") || strings.Contains(told, "checkpoint-late") {
		t.Errorf("the guest's host was told of %s", told)
	}
	list, err := b.A.API().Snapshots(t.Context(), lab.GuestName)
	b.must(err)
	for _, s := range list {
		if strings.Join(s.Nodes, " ") != b.B.Name {
			t.Errorf("snapshot %s is on %v", s.Name, s.Nodes)
		}
	}

	b.recorder.MayRewind()
	_, err = b.A.CLI(t.Context(), "backup", "restore", lab.GuestName, "--id", second.ID, "--discard-current")
	b.must(err)
	if proof := b.heardSince(time.Now()); proof.Token != b.first.Token || proof.Counter < at || proof.Counter > at+200 || proof.Broken {
		t.Errorf("the guest is at %+v; the backup has counter %d", proof, at)
	}
	found, err := b.A.VerifyRunning(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
	_, err = b.A.WaitState(t.Context(), time.Minute, lab.Synced)
	b.must(err)

	b.onlyFromA()
	apart, _ := b.backedUp(b.A, "--to", "cloud")
	if apart.Node != b.B.Name {
		t.Errorf("where only the owner reaches the place: %+v", apart)
	}
	b.happened(b.A, "backup-through-owner")

	b.must(b.B.PowerCut(t.Context()))
	alone, _ := b.backedUp(b.A, "--to", "nas")
	if alone.Node != b.A.Name {
		t.Errorf("without the other host: %+v", alone)
	}
	b.happened(b.A, "backup-without-replica")
	b.must(b.B.PowerOn(t.Context()))
}

// addOwnerOnlyTarget adds the S3 target "cloud" on A's loopback interface, which no other host can
// reach.
func (b *bench) onlyFromA() {
	b.t.Helper()
	var listener net.Listener
	b.must(lab.InNamespace(b.A.Namespace(), func() (err error) {
		listener, err = net.Listen("tcp", "127.0.0.1:0")
		return err
	}))
	store := s3mem.New()
	b.must(store.CreateBucket("site"))
	server := &http.Server{Handler: gofakes3.New(store).Server(), ReadHeaderTimeout: time.Minute}
	go func() { _ = server.Serve(listener) }()
	b.t.Cleanup(func() { _ = server.Close() })
	credentials := filepath.Join(b.t.TempDir(), "s3")
	b.must(os.WriteFile(credentials, []byte("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n"), 0o600))
	_, err := b.A.CLI(b.t.Context(), "backup", "place", "add", "cloud", "s3:http://"+listener.Addr().String()+"/site/x", "--credentials", credentials)
	b.must(err)
	b.knows(b.B, 2)
}

// TestOwnerDiesInABackup cuts the owner's power while the peer is backing up the replica. The guest
// must fail over as usual, and a new backup must succeed.
func TestOwnerDiesInABackup(t *testing.T) {
	b := newBench(t, "--protection", "resume")
	_, err := b.A.CLI(t.Context(), "backup", "place", "add", "nas", "dir:"+t.TempDir())
	b.must(err)
	b.knows(b.B, 1)
	said := make(chan error, 1)
	go func() {
		_, err := b.A.CLI(t.Context(), "backup", "run", lab.GuestName)
		said <- err
	}()
	b.must(lab.Eventually(t.Context(), time.Minute, func() error {
		if packs, err := filepath.Glob(filepath.Join(b.B.StateDir(), "snapshots", "work", "*")); err != nil || len(packs) < 2 { // one file only reserves space
			return api.Errorf(api.Failed, "nobody writes a snapshot: %v", err)
		}
		return nil
	}))
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	stint := b.resumed(b.B, cut)
	t.Logf("the command said %v; the guest went on with %+v", <-said, stint)
	one, _ := b.backedUp(b.B)
	if one.Node != b.B.Name {
		t.Errorf("backed up again: %+v", one)
	}
	b.must(b.A.PowerOn(t.Context()))
}

// TestReplicaBackupsAtRandom takes incremental backups from the replica and restores random ones.
// Memory and disks must match the time of each backup.
func TestReplicaBackupsAtRandom(t *testing.T) {
	b := newBench(t, "--protection", "resume")
	_, err := b.A.CLI(t.Context(), "backup", "place", "add", "nas", "dir:"+t.TempDir())
	b.must(err)
	b.knows(b.B, 1)
	type made struct {
		api.Backup
		counter uint64
	}
	var all []made
	for step := range 10 {
		if len(all) < 3 || replicaBackupRandom.IntN(2) == 0 {
			b.worksOn(uint64(1 + replicaBackupRandom.IntN(30)))
			one, counter := b.backedUp(b.A)
			if one.Node != b.B.Name {
				t.Errorf("step %d: backed up by %s", step, one.Node)
			}
			all = append(all, made{one, counter})
			continue
		}
		one := all[replicaBackupRandom.IntN(len(all))]
		b.recorder.MayRewind()
		began := time.Now()
		_, err := b.A.CLI(t.Context(), "backup", "restore", lab.GuestName, "--id", one.ID, "--discard-current")
		b.must(err)
		proof := b.heardSince(time.Now())
		if most := one.counter + uint64(time.Since(began).Seconds()*lab.Rate) + 5; proof.Token != b.first.Token || proof.Counter < one.counter || proof.Counter > most || proof.Broken {
			t.Errorf("step %d: the guest is at %+v, the backup has counter %d", step, proof, one.counter)
		}
		found, err := b.A.VerifyRunning(t.Context(), b.vm.UUID)
		b.must(err)
		t.Logf("step %d: back at %s: %s", step, one.Time.Format(time.TimeOnly), found)
		_, err = b.A.WaitState(t.Context(), time.Minute, lab.SyncedSince(began))
		b.must(err)
	}
	out, err := b.A.CLI(t.Context(), "backup", "check", "nas", "--read-data")
	b.must(err)
	t.Logf("%s", out)
}
