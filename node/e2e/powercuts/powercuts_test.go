//go:build long

package powercuts

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

var (
	levels  = flag.String("level", "default,ft,durable", "the protection levels; default types none, and durable types only resume")
	kinds   = flag.String("kind", "owner,both,apart,migration", "the kinds of power cut; partition cuts the owner's links instead")
	cuts    = flag.Int("cuts", 5, "power cuts of each kind at each level")
	seed    = flag.Uint64("seed", 1, "decides when the power fails and which unflushed writes survive")
	lease   = flag.Duration("lease", 2*time.Second, "the cluster's lease duration; a busy machine needs a longer one")
	release = flag.Bool("release", false, "run the latest release in place of the current version")
	program = flag.String("vmctl", "", "run this binary instead of building one")
)

// A kind cuts the power for the nth time, counting from 0. It returns what it has done, and the hosts
// that return before the guest must run again. All others return afterwards.
type kind func(s *site, n int) (what string, returning []*lab.Host)

var kindsByName = map[string]kind{"owner": cutOwner, "both": cutBoth, "apart": cutApart, "migration": cutMigration, "partition": cutLinks}

func TestPowerCuts(t *testing.T) {
	binary, files := buildVmctl(t), buildServer(t)
	for level := range strings.SplitSeq(*levels, ",") {
		for name := range strings.SplitSeq(*kinds, ",") {
			cut := kindsByName[name]
			if cut == nil {
				t.Fatalf("there is no kind %q: use owner, both, apart, migration or partition", name)
			}
			t.Run(level+"/"+name, func(t *testing.T) {
				t.Logf("replay with -run TestPowerCuts -level %s -kind %s -cuts %d -seed %d", level, name, *cuts, *seed)
				s := newSite(t, binary, level, guestMemory)
				s.startServer(files)
				s.mustResume = level == durable && (name == "owner" || name == "partition")
				for n := range *cuts {
					s.survive(cut, n)
				}
				s.checkWholeDatabase()
			})
		}
	}
}

// survive cuts the power while the clients commit, and checks what the guest comes back with.
func (s *site) survive(cut kind, n int) {
	watch := stopwatch{last: time.Now()}
	s.awaitProtected()
	watch.lap("protect")
	stopClients := s.startClients()
	defer stopClients()
	s.awaitCommits()
	time.Sleep(s.upTo(time.Second))
	s.awaitProtected()
	watch.lap("load")
	what, returning := cut(s, n)
	s.t.Logf("cut %d: %s", n+1, what)
	s.powerOn(returning...)
	watch.lap("cut")
	s.awaitRecovery()
	s.awaitServer()
	stopClients()
	watch.lap("recover")
	s.must(s.HealFaults(s.t.Context()))
	s.powerOn(s.Hosts()...)
	s.checkResumed()
	commits := s.checkCommits()
	s.amcheck("--schema=public", "--heapallindexed")
	s.checkFileSystem()
	watch.lap("check")
	s.t.Logf("cut %d: %s has all %d acknowledged commits (%s)", n+1, s.owner.Name, commits, strings.Join(watch.laps, ", "))
}

type stopwatch struct {
	last time.Time
	laps []string
}

func (w *stopwatch) lap(name string) {
	w.laps, w.last = append(w.laps, fmt.Sprintf("%s %.1f s", name, time.Since(w.last).Seconds())), time.Now()
}

func (s *site) upTo(limit time.Duration) time.Duration {
	return time.Duration(s.random.Float64() * float64(limit))
}

func (s *site) cut(hosts ...*lab.Host) { s.must(lab.PowerCutAtOnce(s.t.Context(), hosts...)) }

func cutOwner(s *site, _ int) (string, []*lab.Host) {
	s.cut(s.owner)
	return "the owner " + s.owner.Name, nil
}

// cutLinks leaves the owner only its clients, which it can answer until its lease expires.
func cutLinks(s *site, _ int) (string, []*lab.Host) {
	ctx := s.t.Context()
	former, peer := s.owner, s.peer()
	s.must(errors.Join(s.Partition(ctx, s.Witness, former), s.Partition(ctx, peer, former)))

	_, err := peer.WaitForGuestState(ctx, waitTimeout, func(v api.VM) error {
		if v.Owner != peer.Name {
			return errors.New("the partner has not taken over")
		}
		return nil
	})
	s.must(err)
	return "the links of the owner " + former.Name, nil
}

func cutBoth(s *site, n int) (string, []*lab.Host) {
	s.cut(s.Hosts()...)
	if n%2 == 0 {
		return "all hosts at once; the peer and the witness return", []*lab.Host{s.peer(), s.Witness}
	}
	return "all hosts at once; all return", s.Hosts()
}

// cutApart makes the second cut before, during and after the failover that the first one causes.
func cutApart(s *site, n int) (string, []*lab.Host) {
	turn := []struct {
		gap                     time.Duration
		peerFirst, ownerReturns bool
	}{
		{gap: *lease / 2},
		{gap: *lease, ownerReturns: true},
		{gap: *lease + time.Second},
		{gap: *lease + time.Second, peerFirst: true, ownerReturns: true}, // the owner has commits that the peer lacks
		{gap: *lease + 5*time.Second, ownerReturns: true},
	}[n%5]
	first, second, gap := s.owner, s.peer(), turn.gap+s.upTo(time.Second)
	if turn.peerFirst {
		first, second = second, first
	}
	s.cut(first)
	time.Sleep(gap)
	s.cut(second)
	what := fmt.Sprintf("%s, and %.1f s later %s; the owner was %s", first.Name, gap.Seconds(), second.Name, s.owner.Name)
	if turn.ownerReturns {
		return what + "; both return", s.Nodes()
	}
	return what + "; the peer returns", []*lab.Host{s.peer()}
}

// cutMigration spreads five cuts over the time that a migration takes. It learns that time from the
// migrations that end before their cut, as the first one does.
func cutMigration(s *site, n int) (string, []*lab.Host) {
	s.vmctl("vm", "verify", lab.GuestName) // after the last cut, the migration would begin with this, and the cut would hit it

	fifth := (uint64(n+n/5) + *seed + 4) % 5
	share := 1 - (float64(fifth)+s.random.Float64())/5
	for {
		source, target := s.owner, s.peer()
		ctx, cancel := context.WithCancel(s.t.Context())
		began, ended := time.Now(), make(chan error)
		var progress string
		go func() {
			var err error
			progress, err = source.RunVmctl(ctx, "--output", "json", "migrate", lab.GuestName)
			ended <- err
		}()
		delay := time.Duration(share * float64(s.migrationTime))
		if s.migrationTime == 0 {
			delay = waitTimeout
		}
		select {
		case err := <-ended:
			cancel()
			s.must(err)
			s.migrationTime, share = time.Since(began), share*0.95
			s.awaitProtected()
			s.awaitCommits()
		case <-time.After(delay):
			victims, returning, who := []*lab.Host{source}, []*lab.Host(nil), "the source"
			switch n % 5 {
			case 2:
				victims, returning, who = s.Nodes(), s.Nodes(), "both hosts, which return,"
			case 3:
				victims, who = []*lab.Host{target}, "the target"
			}
			err := lab.PowerCutAtOnce(ctx, victims...)
			cancel()
			<-ended
			s.must(err)
			return fmt.Sprintf("%s after %.2f of about %.2f s of a migration from %s, in its phase %q",
				who, delay.Seconds(), s.migrationTime.Seconds(), source.Name, lastPhase(progress)), returning
		}
	}
}

func lastPhase(progress string) string {
	var last struct{ Phase string }
	for line := range strings.Lines(progress) {
		_ = json.Unmarshal([]byte(line), &last) // the last line may be cut off
	}
	return last.Phase
}
