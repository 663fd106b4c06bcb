package crashes

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
)

// withDisks calls plant with the paths of the swept guest's disk and of its replica.
func withDisks(plant func(disk, replica string) error) step {
	return func(ctx context.Context, s *site) error {
		guest, err := s.A.Client.VM(ctx, sweptGuest)
		if err != nil {
			return err
		}
		return plant(guest.Disks[0].Path, imagesOf(s.B, guest.UUID)[0])
	}
}

func erase(path string) error {
	image, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer image.Close()
	return errorOf(image.Write(make([]byte, len(bootData))))
}

func doNothing(context.Context, *site) error { return nil }

// plantedFaults are what a faulty product might do, by the symptom that the checks must report.
var plantedFaults = map[string]operation{
	"has reported success, but web/data": {guest: stoppedGuestWithDisk, request: doNothing, changes: facts{"web/data": diskSize.String()}},
	"has lost the data": {guest: stoppedGuestWithDisk, request: withDisks(func(disk, replica string) error {
		return errors.Join(erase(disk), erase(replica))
	})},
	"leftover file of web": {guest: stoppedGuestWithDisk, request: withDisks(func(disk, _ string) error {
		return os.WriteFile(filepath.Join(filepath.Dir(disk), "disk0-2.raw"), nil, 0o600)
	})},
	"has the leftover file": {request: func(_ context.Context, s *site) error {
		return os.WriteFile(filepath.Join(s.B.Config.StateDir, "staged.tmp"), nil, 0o600)
	}},
	"has booted again": {request: act(api.Reboot)},
	"does not reach all nodes": {request: func(_ context.Context, s *site) error {
		s.CutLink("a", "b")
		time.Sleep(outage)
		return nil
	}},
	"does not report PROTECTED": {request: func(ctx context.Context, s *site) error {
		return s.A.Client.RemoveWitness(ctx)
	}},
	"has the alarm": {guest: noGuest, request: func(_ context.Context, s *site) error {
		s.B.Alarms.RaiseOrClear("operation-stuck", "", true, "planted")
		return nil
	}},
	"the move has succeeded, but": {prepare: []step{replicate}, request: doNothing, outcome: checkMoved(false)},
	"the plan has left a lease":   {request: startUpgrade(false), outcome: checkUpgraded},
	"jobs remain": {request: func(ctx context.Context, s *site) error {
		s.A.QEMU.OnPowerButton = func() bool { return false }
		go func() { _, _ = s.A.Client.Act(context.WithoutCancel(ctx), sweptGuest, api.Reboot, time.Hour) }()
		time.Sleep(time.Second)
		return nil
	}},
}

func wantSymptom(t *testing.T, err error, symptom string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), symptom) {
		t.Errorf("want the checks to report %q, got: %v", symptom, err)
	}
}

// TestPlantedFaults shows that the checks can fail.
func TestPlantedFaults(t *testing.T) {
	for symptom, op := range plantedFaults {
		t.Run(symptom, func(t *testing.T) {
			t.Parallel()
			agenttest.WithSite(t, 2, func(t *testing.T, hosts *agenttest.Site) {
				_, err := (&site{Site: hosts}).run(crash{operation: op})
				wantSymptom(t, err, symptom)
			})
		})
	}
}

func TestPlantedHalfOfAnOperation(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, hosts *agenttest.Site) {
		s := &site{Site: hosts}
		before, err := s.stage(operation{guest: stoppedGuestWithDisk})
		s.Must(errors.Join(err, addDisk(t.Context(), s)))

		changes := facts{"web/data": diskSize.String(), "web": "web-new"}
		err = s.check(func(now view) error { return checkAtomic(now.facts, before.facts, changes, false, nil) })
		wantSymptom(t, err, "half done")
	})
}

func TestPlantedDifferentReplica(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, hosts *agenttest.Site) {
		s := &site{Site: hosts}
		v, err := s.stage(operation{guest: stoppedGuestWithDisk})
		s.Must(err)

		s.Must(erase(imagesOf(s.B, v.guests[0].UUID)[0]))
		wantSymptom(t, s.checkFiles(v), "the replica of web differs")
	})
}

func TestPlantedLackOfAFailover(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, hosts *agenttest.Site) {
		s := &site{Site: hosts}
		before, err := s.stage(operation{})
		s.Must(err)

		s.Inject(agenttest.PowerCut, "a", agenttest.WitnessHost)
		death := &recorder{crash: crash{point: point{Step: agenttest.Step{Host: "a"}}, fault: staysDead}}
		wantSymptom(t, s.recover(death, before), "no failover while a is dead")
	})
}

func TestPlantedBadAdvice(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, hosts *agenttest.Site) {
		s := &site{Site: hosts}
		s.Must(errorOf(s.stage(operation{})))

		s.B.Alarms.RaiseOrClear("operation-stuck", "", true, "run `vmctl cluster shrink`")
		wantSymptom(t, errorOf(s.followAllAdvice(false)), "the printed advice fails")
	})
}
