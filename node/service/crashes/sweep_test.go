package crashes

import (
	"errors"
	"flag"
	"fmt"
	"hash/fnv"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"vmctl/node/service/agenttest"
)

var oneIn = flag.Int("crashes.one-in", 200, "run only one in so many cases")
var seed = flag.Int("crashes.seed", 0, "selects another sample")

// runCrash runs a case on a new site.
func runCrash(t *testing.T, hosts int, c crash) (points []point, isMissed bool) {
	agenttest.WithSite(t, hosts, func(t *testing.T, hosts *agenttest.Site) {
		var err error
		points, err = (&site{Site: hosts}).run(c)
		isMissed = errors.Is(err, errMissed)
		if err != nil && !isMissed {
			t.Error(err)
		}
	})
	return points, isMissed
}

// formerFailures run in every sample.
var formerFailures = []string{
	"2/clone/lost-two,w:committed:vote.writer.persist:1",
	"2/reboot-with-pending/isolate,a:send:cluster.SyncMessage@b:1",
	"2/unprotect/dead,a:send:ha.Heartbeat@b:1",
	"2/unprotect/isolate,a:send:cluster.SyncMessage@b:1",
	"2/upgrade-system/dead,b:committed:cluster.LocalNode.put:1",
	"3/clone-elsewhere/lost-two,b:committed:state.Guest.updateRecord:5",
	"3/clone/lost,a:committed:state.Guest.UpdateLocalStateIf:3",
	"3/create/cut-all,a:committed:lease.Driver.persist:1",
	"3/dr-failback/isolate,a:send:ha.Heartbeat@b:1",
	"3/instant-restore/cut,a:commit:lease.Driver.persist:2",
	"3/kill/isolate,a:send:ha.Heartbeat@b:1",
	"3/remove/isolate,a:send:ha.Heartbeat@c:1",
	"3/restore/lost,a:committed:state.Guest.UpdateLocalStateIf:4",
	"3/restore/lost,a:committed:state.Guest.UpdateLocalStateIf:6",
}

func isSampled(name string) bool {
	if slices.Contains(formerFailures, strings.TrimPrefix(name, "TestCrashes/")) {
		return true
	}

	hash := fnv.New32a()
	fmt.Fprint(hash, *seed, name)
	return int(hash.Sum32()>>8)%*oneIn == 0
}

// TestCrashes names its cases HOSTS/OPERATION/FAULT,POINT.
func TestCrashes(t *testing.T) {
	var total, cases, missed atomic.Int64
	t.Cleanup(func() {
		t.Logf("%d points; %d cases, of which %d have missed their point", total.Load(), cases.Load(), missed.Load())
	})

	for _, hosts := range []int{2, 3} {
		for _, op := range operations {
			if op.hosts != 0 && op.hosts != hosts {
				continue
			}

			t.Run(fmt.Sprint(hosts, "/", op.name), func(t *testing.T) {
				t.Parallel()
				points, _ := runCrash(t, hosts, crash{operation: op})
				total.Add(int64(len(points)))
				for _, p := range points {
					for _, f := range faultsAt(p, op) {
						name := strings.ReplaceAll(fmt.Sprint(f, ",", p), "/", "-")
						if !isSampled(t.Name() + "/" + name) {
							continue
						}

						t.Run(name, func(t *testing.T) {
							_, isMissed := runCrash(t, hosts, crash{op, p, f})
							cases.Add(1)
							if isMissed {
								missed.Add(1)
							}
						})
					}
				}
			})
		}
	}
}
