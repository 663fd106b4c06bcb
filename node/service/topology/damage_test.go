package topology_test

import (
	"bytes"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
	"vmctl/vm/vmtest"
)

const promoteDamaged = "vmctl ha promote db --confirm-peer-off --accept-loss"

var guestData = bytes.Repeat([]byte("the guest's data"), 1<<16)

var damages = map[string]func(path string) error{
	"cut short": func(path string) error { return os.Truncate(path, 4096) },
	"emptied":   func(path string) error { return os.Truncate(path, 0) },
	"grown":     func(path string) error { return os.Truncate(path, 2<<20) },
	"deleted":   os.Remove,
	"replaced": func(path string) error {
		return errors.Join(os.WriteFile(path+".new", make([]byte, len(guestData)), 0o600), os.Rename(path+".new", path))
	},
	"overwritten": func(path string) error {
		info, err := os.Stat(path)
		if err != nil {
			return err
		}
		later := info.ModTime().Add(time.Second) // the bubble's clock is not the file system's
		return errors.Join(os.WriteFile(path, make([]byte, len(guestData)), 0o600), os.Chtimes(path, later, later))
	},
}

// createWithReplica creates the stopped guest "db" on host a, and returns the path of its complete replica on host b.
func createWithReplica(t *testing.T, s *agenttest.Site) (replica string) {
	spec := agenttest.Spec("db", specs.ProtectRestart)
	spec.Disks = []specs.Disk{{Size: specs.MiB, Format: specs.FormatRaw}}
	id := s.A.MustCreate(spec)
	own := s.A.Show("db").Disks[0]
	s.Must(os.WriteFile(own.Path, guestData, 0o600))

	time.Sleep(time.Minute)
	replica = s.B.Layout(id).DiskFile(specs.Disk{Name: own.Name}, true).Path
	wantGuestData(t, replica)
	return replica
}

func wantGuestData(t *testing.T, path string) {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil || !bytes.Equal(content, guestData) {
		t.Fatalf("%s has %d bytes, which are not the guest's data: %v", path, len(content), err)
	}
}

func TestDamagedReplicaIsRebuilt(t *testing.T) {
	for name, damage := range damages {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				replica := createWithReplica(t, s)
				s.Must(damage(replica))

				s.Must(s.Await(6*time.Second, func() error {
					r := s.A.Show("db").Redundancy
					if r.ReplicaCurrent && !strings.Contains(r.Lacks, "damaged") {
						return errors.New("the replica counts as protection")
					}
					return nil
				}))

				time.Sleep(30 * time.Second)
				wantGuestData(t, replica)
				if r := s.A.Show("db").Redundancy; !r.ReplicaCurrent || r.Lacks != "" {
					t.Errorf("after the rebuild, the guest has %+v", r)
				}
			})
		})
	}
}

func TestDamagedReplicaDoesNotOutrankTheOwner(t *testing.T) {
	for name, damage := range damages {
		for when, isAgentOff := range map[string]bool{"just before the failure": false, "while the agent is off": true} {
			t.Run(name+"/"+when, func(t *testing.T) {
				agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
					replica := createWithReplica(t, s)
					s.Inject(agenttest.PowerCut, "a")
					time.Sleep(10 * time.Second)
					s.Must(damage(replica))
					if isAgentOff { // before it could look
						s.Inject(agenttest.AgentKill, "b")
						s.Start("b")
						time.Sleep(10 * time.Second)
					}

					_, err := s.B.Power.Promote(t.Context(), "db", true)
					s.B.WantRefusal(err, api.Conflict, "is damaged")
					_, err = s.B.Client.Act(t.Context(), "db", api.Start, 0)
					if err == nil || !strings.Contains(err.Error(), "damaged") {
						t.Errorf("the start returns %v", err)
					}
					time.Sleep(time.Second)
					if v := s.B.Show("db"); v.Owner != "a" || v.Promote == nil || v.Promote.Command != promoteDamaged {
						t.Fatalf("the owner is %s, and the advice is %+v", v.Owner, v.Promote)
					}

					s.Start("a")
					time.Sleep(time.Minute)
					wantGuestData(t, s.A.Show("db").Disks[0].Path)
					wantGuestData(t, replica)
				})
			})
		}
	}
}

func TestStoppedGuestMigratesWithItsIntactDisk(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		replica := createWithReplica(t, s)
		s.Must(damages["overwritten"](replica))

		_, err := s.A.Client.Migrate(t.Context(), "db", api.MigrationOptions{}, agenttest.IgnoreProgress)
		s.Must(err)
		wantGuestData(t, s.B.Show("db").Disks[0].Path)
	})
}

func TestDamagedCheckpointMemoryIsCopiedAgain(t *testing.T) {
	for _, name := range []string{"deleted", "cut short"} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
				id := s.A.MustRun(agenttest.Spec("web", specs.ProtectResume))
				time.Sleep(5 * time.Second)
				status, err := s.B.Guests.Get(id).State().Replica().Status(t.Context())
				s.Must(err)
				s.Must(damages[name](status.RAMPath))

				time.Sleep(10 * time.Second)
				s.Inject(agenttest.PowerCut, "a")
				time.Sleep(5 * time.Second)
				s.WantExecution(id, vmtest.Execution{Host: "b", Boot: 1})
			})
		})
	}
}

func TestOwnerGetsItsGuestBackFromAReplicaDamagedDuringTheTakeover(t *testing.T) {
	for name, hosts := range map[string]int{"pair": 2, "three hosts": 3} {
		t.Run(name, func(t *testing.T) {
			agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
				replica := createWithReplica(t, s)
				s.Inject(agenttest.PowerCut, "a")
				time.Sleep(10 * time.Second)
				s.OnStep(func(step agenttest.Step) *agenttest.Fault {
					if step.Host == "b" && strings.Contains(step.Subject, "ha.OwnershipClaim") {
						_ = damages["emptied"](replica) // the refusal below shows it
					}
					return nil
				})
				_, err := s.B.Client.Act(t.Context(), "db", api.Start, 0)
				s.OnStep(nil)
				if err == nil || !strings.Contains(err.Error(), "switch this host off, and promote the guest there") {
					t.Fatalf("the start returns %v", err)
				}

				s.Start("a")
				time.Sleep(time.Minute)
				_, err = s.B.Client.Migrate(t.Context(), "db", api.MigrationOptions{To: "a"}, agenttest.IgnoreProgress)
				if err == nil {
					t.Error("the damaged replica has migrated")
				}

				s.Inject(agenttest.PowerCut, "b")
				time.Sleep(10 * time.Second)
				_, err = s.A.Power.Promote(t.Context(), "db", true)
				s.Must(err)
				wantGuestData(t, s.A.Show("db").Disks[0].Path)

				s.Start("b")
				time.Sleep(time.Minute)
				v := s.A.Show("db")
				if v.Owner != "a" || !v.Redundancy.ReplicaCurrent {
					t.Errorf("the owner is %s, with %+v", v.Owner, v.Redundancy)
				}
				wantGuestData(t, v.Disks[0].Path)
				wantGuestData(t, replica)
			})
		})
	}
}
