package e2e

import (
	"testing"
	"time"

	"vmctl/node/e2e/lab"
)

// upgrade restarts a host's agent with the current version. Its guests keep running.
func (b *bench) upgrade(h *lab.Host) {
	b.t.Helper()
	b.killAgent(h)
	h.Upgrade(binary)
	b.must(h.StartAgent(b.t.Context()))
}

// releasedTestbed returns a lab whose hosts and witness run a release, with a protected guest.
func releasedBench(t *testing.T, release lab.Release) *bench {
	t.Helper()
	old, err := release.Binary(t.Context(), "../..")
	if err != nil {
		t.Fatal(err)
	}
	return lastBench(t, &kind{flags: []string{"--protection", "resume", "--disk", "size=16M,format=qcow2"}, prepare: func(l *lab.Lab) error {
		for _, h := range []*lab.Host{l.A, l.B, l.W} {
			h.Upgrade(old)
		}
		return plain(l)
	}})
}

// TestUpgradeFromTheRelease upgrades a pair that runs the latest release, one host at a time.
func TestUpgradeFromTheRelease(t *testing.T) { upgradeHostByHost(releasedBench(t, lab.LatestRelease)) }

// TestRepositoriesOfTheRelease restores a snapshot, a backup and an export file that the
// latest release wrote. Each must resume the guest with its memory and matching disks.
func TestRepositoriesOfTheRelease(t *testing.T) {
	b := releasedBench(t, lab.LatestRelease)
	dir := t.TempDir()
	b.cli(b.A, "backup place add nas dir:"+t.TempDir()+" --key-file "+dir+"/key")
	snapshot, counter := b.snapshotOf(b.A, "before")
	b.backedUp(b.A)
	b.cli(b.A, "export "+lab.GuestName+" "+dir+"/guest.vmctl")
	b.upgrade(b.B)
	b.synced(b.A)
	b.upgrade(b.A)
	b.synced(b.A)

	resumes := func(command string) {
		t.Helper()
		b.recorder.MayRewind()
		b.cli(b.A, command)
		if proof := b.heardSince(time.Now()); proof.Token != b.first.Token || proof.Broken {
			t.Fatalf("after %q the guest is %+v; it started as %+v", command, proof, b.first)
		}
		_, err := b.A.VerifyRunning(t.Context(), b.vm.UUID)
		b.must(err)
	}
	b.restored(b.A, snapshot, counter, "--discard-current")
	b.cli(b.A, "backup check nas")
	resumes("backup restore " + lab.GuestName)
	b.cli(b.A, "vm rm --force "+lab.GuestName)
	resumes("import " + dir + "/guest.vmctl")
}

// upgradeHostByHost checks that the release's stored data opens intact, that both versions protect
// each other's guests, and that the release's guest fails over in both directions.
func upgradeHostByHost(b *bench) {
	t := b.t
	ctx := t.Context()
	pid := b.synced(b.A).PID
	b.upgrade(b.B)
	b.synced(b.A)
	b.standby(b.A, b.B)

	cut := b.powerCut(b.A) // fails over from the release to the current version
	b.resumed(b.B, cut)
	b.atRest(b.A)
	b.must(b.A.PowerOn(ctx)) // a still runs the release, for the opposite direction
	b.synced(b.B)
	cut = b.powerCut(b.B)
	b.resumed(b.A, cut)
	b.must(b.B.PowerOn(ctx))

	b.synced(b.A)
	before := b.A.QEMU(ctx, b.vm.UUID)
	b.upgrade(b.A) // while a runs the guest
	if now := b.synced(b.A).PID; now != before || now == pid {
		t.Errorf("process %d had the guest, %d has it after the upgrade", before, now)
	}
	b.must(b.W.KillAgent())
	b.W.Upgrade(binary)
	b.must(b.W.StartAgent(ctx))
	b.synced(b.A)
	b.standby(b.A, b.B)

	cut = b.powerCut(b.A)
	b.resumed(b.B, cut)
}
