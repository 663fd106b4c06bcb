package node_test

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/witness"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/wait/waittest"
)

// BenchmarkDefinedGuests measures a pair with a witness and many stopped guests, half of them on
// each node and every other one protected. All three run in this process.
//
//	go test -run '^$' -bench DefinedGuests -benchtime 5x -timeout 30m ./node
func BenchmarkDefinedGuests(b *testing.B) {
	ctx := b.Context()
	nodes := []*benchAgent{newBenchAgent(b, "a"), newBenchAgent(b, "b")}
	a := nodes[0]
	formPair(b, a, nodes[1])
	const created = 8 // guests created through the API per step; the rest are cloned
	defined := 0
	create := func(b *testing.B) (each time.Duration) {
		began := time.Now()
		for range created {
			level := []string{"none", "resume"}[defined/2%2]
			spec := fmt.Appendf(nil, "{name: g%04d, memory: 64M, disks: [{size: 1M}], nics: [{type: user}], protection: {level: %s}}", defined, level)
			mustSucceed(b, errOf(nodes[defined%2].Create(ctx, spec)))
			defined++
		}
		return time.Since(began) / created
	}
	create(b)
	for _, count := range []int{100, 1000} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			for _, n := range nodes {
				n.cloneGuests(b, (count-created-defined)/2)
			}
			defined = count - created
			await(b, "the nodes to know each other's guests", func() bool { return listsAllGuests(a, defined) && listsAllGuests(nodes[1], defined) })
			perCreate := create(b)
			listsAll := func() bool { return listsAllGuests(a, count) }
			await(b, "all guests to be listed", listsAll)
			b.Run("ls", func(b *testing.B) {
				for b.Loop() {
					if !listsAll() {
						b.Fatal("guests are missing or unknown")
					}
				}
				b.ReportMetric(perCreate.Seconds()*1000, "ms/create")
			})
			b.Run("status", func(b *testing.B) {
				for b.Loop() {
					mustSucceed(b, errOf(a.Status(ctx)))
				}
			})
			b.Run("idle", func(b *testing.B) {
				before := cpuTime(b)
				for b.Loop() {
					<-time.After(time.Second)
				}
				b.ReportMetric(100*(cpuTime(b)-before).Seconds()/b.Elapsed().Seconds(), "%core/pair+witness")
			})
			b.Run("agent-start", func(b *testing.B) {
				for b.Loop() {
					b.StopTimer()
					a.stop()
					b.StartTimer()
					a.start(b)
				}
			})
			await(b, "all guests to be listed after a restart", listsAll)
		})
	}
}

// listsAllGuests reports whether the node lists count guests, all stopped. The peer's guests count
// as stopped only once the peer has responded.
func listsAllGuests(a *benchAgent, count int) bool {
	list, err := a.VMs(context.Background())
	return err == nil && len(list) == count && !slices.ContainsFunc(list, func(v api.VM) bool { return v.State != "stopped" })
}

// cloneGuests duplicates the node's own guests directly in its database, which is much faster than
// creating them. The peer and the witness learn of the copies as usual.
func (a *benchAgent) cloneGuests(b *testing.B, count int) {
	a.stop()
	db, err := store.Open(filepath.Join(a.config.StateDir, "vmctl.db"), store.Options{Schema: records.Schema, Log: slog.New(slog.DiscardHandler)})
	mustSucceed(b, err)
	mustSucceed(b, db.Update(func(tx *store.Tx) error {
		leases, err := records.Leases.List(tx, "")
		mustSucceed(b, err)
		known := len(leases)
		leases = slices.DeleteFunc(leases, func(row store.Row[ha.GuestRecord]) bool { return string(row.Value.Owner) != a.config.Name })
		for i := range count {
			lease := leases[i%len(leases)].Value
			row, err := records.Guests.Get(tx, string(lease.Guest))
			mustSucceed(b, err)
			id := fmt.Sprintf("%s%07x-0000-4000-8000-000000000000", a.config.Name, known+i)
			lease.Guest, row.Value.Spec.UUID, row.Value.Spec.Name = ha.GuestID(id), id, "g"+id[:8]
			mustSucceed(b, errOf(records.Guests.Create(tx, id, row.Value)))
			mustSucceed(b, errOf(records.Leases.PutWithEpoch(tx, id, lease, lease.Epoch)))
			mustSucceed(b, os.MkdirAll(vm.NewLayout(a.config.StateDir, "", "", id).DisksDir(), 0o700))
		}
		return nil
	}))
	mustSucceed(b, db.Close())
	a.start(b)
}

type benchAgent struct {
	*api.Client
	config node.Config
	stop   func()
}

func newBenchAgent(b *testing.B, name string) *benchAgent {
	root, err := os.MkdirTemp("", "n") // a short path, for sockets
	mustSucceed(b, err)
	ram, err := os.MkdirTemp("/dev/shm", "n")
	mustSucceed(b, err)
	a := &benchAgent{config: node.Config{
		Name: name, StateDir: filepath.Join(root, "s"), RuntimeDir: filepath.Join(root, "r"), RAMDir: ram,
		Listen: transport.AddrList(freeAddr(b)), Accel: "tcg",
	}}
	a.start(b)
	b.Cleanup(func() { a.stop(); os.RemoveAll(root); os.RemoveAll(ram) })
	return a
}

// start starts the agent and returns when it is ready.
func (a *benchAgent) start(b *testing.B) {
	a.Client = api.NewClient(a.config.APISocketPath())
	stop := serveUntilStopped(b, func(ctx context.Context, ready func()) error {
		return node.Run(ctx, a.config, func(*node.Node) { ready() })
	})
	a.stop = func() { a.Close(); stop() }
}

func serveUntilStopped(b *testing.B, serve func(ctx context.Context, ready func()) error) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	ready, done := make(chan struct{}), make(chan error, 1)
	go func() { done <- serve(ctx, func() { close(ready) }) }()
	stop = sync.OnceFunc(func() { cancel(); <-done })
	select {
	case <-ready:
	case err := <-done:
		b.Fatal("the agent did not start: ", err)
	}
	return stop
}

func formPair(b *testing.B, first, second *benchAgent) {
	ctx, dir, addr := b.Context(), b.TempDir(), freeAddr(b)
	mustSucceed(b, errOf(first.Init(ctx, "shop")))
	token, err := first.NewToken(ctx)
	mustSucceed(b, err)
	mustSucceed(b, errOf(second.Join(ctx, first.config.Listen.First(), token.Token)))
	b.Cleanup(serveUntilStopped(b, func(ctx context.Context, ready func()) error {
		return witness.Run(ctx, witness.Config{
			Name: "w", StateDir: dir, Listen: addr, Log: slog.New(slog.DiscardHandler),
		}, func(string) { ready() })
	}))
	await(b, "the nodes to hear each other", func() bool {
		cluster, err := first.Cluster(ctx)
		return err == nil && len(cluster.Members) == 2 && cluster.Members[0].Reachable && cluster.Members[1].Reachable
	})
	secret, err := witness.ReadEnrolToken(dir)
	mustSucceed(b, err)
	mustSucceed(b, errOf(first.AddWitness(ctx, addr, secret)))
}

func await(b *testing.B, what string, test func() bool) {
	b.Helper()
	waittest.Poller{Interval: time.Second, Timeout: 3 * time.Minute}.Until(b, what, test)
}

func mustSucceed(b *testing.B, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

func cpuTime(b *testing.B) time.Duration {
	var usage syscall.Rusage
	mustSucceed(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
