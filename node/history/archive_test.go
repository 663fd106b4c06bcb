package history

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/availability"
	"vmctl/node/model"
	"vmctl/store/bubbletest"
)

const day = 24 * time.Hour

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func openAt(t testing.TB, path, node, boot string) *Archive {
	t.Helper()
	a, err := Open(path, node, boot, slog.New(slog.DiscardHandler))
	must(t, err)
	t.Cleanup(func() { _ = a.Close() })
	return a
}

func open(t testing.TB, node string) *Archive {
	t.Helper()
	return openAt(t, filepath.Join(t.TempDir(), FileName), node, "boot")
}

func event(topic, message string) Entry {
	return Entry{Event: NewAuditEvent(model.Event{Time: model.Time{Time: time.Now()}, Message: message}, topic)}
}

func messages(t *testing.T, a *Archive, since time.Time) (list []string) {
	t.Helper()
	must(t, a.ReadSince(t.Context(), since, func(e Entry) error {
		if e.Event != nil {
			list = append(list, e.Event.Message)
		}
		return nil
	}))
	return list
}

func wantMessages(t *testing.T, a *Archive, want string) {
	t.Helper()
	got := strings.Join(messages(t, a, time.Time{}), " ")
	if got != want {
		t.Errorf("the archive has %q, want %q", got, want)
	}
}

func copyAll(t *testing.T, from, to *Archive, source string) {
	t.Helper()
	for page := (Page{Next: to.CursorOf(source)}); !page.IsLast; {
		var err error
		page, err = from.PageFor(page.Next, nil)
		must(t, err)
		must(t, to.Merge(source, page))
	}
}

func facts(t testing.TB, a *Archive, since time.Time) (all availability.Facts) {
	t.Helper()
	must(t, a.ReadSince(t.Context(), since.Add(-availability.Lookback), func(e Entry) error {
		e.AddTo(&all)
		return nil
	}))
	return all
}

func TestEntriesArriveOnceByAnyWay(t *testing.T) {
	a, b, c := open(t, "a"), open(t, "b"), open(t, "c")
	must(t, a.Append(event("", "a1")))
	copyAll(t, a, b, "a")
	must(t, b.Append(event("", "b1")))
	must(t, a.Append(event("", "a2")))

	copyAll(t, b, c, "b")
	copyAll(t, a, c, "a")
	copyAll(t, c, a, "c")
	wantMessages(t, c, "a1 b1 a2")
	wantMessages(t, a, "a1 a2 b1")

	newA := open(t, "a")
	must(t, newA.Append(event("", "new")))
	copyAll(t, newA, c, "a")
	wantMessages(t, c, "a1 b1 a2 new")
}

func TestRestoredHostIsHeardAndRefilled(t *testing.T) {
	path := filepath.Join(t.TempDir(), FileName)
	a, b := openAt(t, path, "a", "first"), open(t, "b")
	old, err := os.ReadFile(path)
	must(t, err)
	must(t, a.Append(event("", "before")))
	copyAll(t, a, b, "a")

	must(t, a.Close())
	must(t, os.WriteFile(path, old, 0o600))
	a = openAt(t, path, "a", "second")
	must(t, a.Append(event("", "after")))
	copyAll(t, a, b, "a")
	copyAll(t, b, a, "b")
	wantMessages(t, b, "before after")
	wantMessages(t, a, "after before")
}

func TestAnotherClusterGetsOnlyTheHostsOwnEntries(t *testing.T) {
	a, b, stranger := open(t, "a"), open(t, "b"), open(t, "x")
	must(t, a.EnterCluster("shop"))
	must(t, b.Append(event("", "secret")))
	copyAll(t, b, a, "b")
	must(t, a.Append(event("", "own")))

	must(t, a.EnterCluster("other"))
	copyAll(t, a, stranger, "a")
	wantMessages(t, stranger, "own")
}

func TestCheckpointOutlivesACrash(t *testing.T) {
	path := filepath.Join(t.TempDir(), FileName)
	a := openAt(t, path, "a", "first")
	watch := availability.Watch{ID: 1, Node: "a", From: 10, Until: 20}
	a.TrackWatches(func() []availability.Watch { return []availability.Watch{watch} })
	must(t, a.Checkpoint())
	must(t, a.Close())

	got := facts(t, openAt(t, path, "a", "second"), time.Time{}).Watches
	if !slices.Equal(got, []availability.Watch{watch}) {
		t.Errorf("the watches are %+v", got)
	}
}

// age lets time pass as it does for an agent that runs, but with fewer checkpoints.
func age(t *testing.T, a *Archive, limits Limits, span time.Duration) {
	t.Helper()
	time.Sleep(span)
	must(t, a.update(func(w *writer) error {
		w.Clock = time.Now().Unix()
		return nil
	}))
	if a.NeedsPruning(limits) {
		_, err := a.Prune(t.Context(), limits)
		must(t, err)
	}
}

func TestEntriesLeaveByAge(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		a, limits := open(t, "a"), Limits{DefaultMaxAge, MaxBytes}
		must(t, a.Append(event("", "old")))
		age(t, a, limits, 399*day)
		must(t, a.Append(event("", "new")))
		wantMessages(t, a, "old new")
		if got := messages(t, a, time.Now().Add(-day)); !slices.Equal(got, []string{"new"}) {
			t.Errorf("the last day has %q", got)
		}

		age(t, a, limits, 2*day)
		wantMessages(t, a, "new")

		time.Sleep(10 * 365 * day) // as if the clock were set
		must(t, a.Checkpoint())
		_, err := a.Prune(t.Context(), limits)
		must(t, err)
		wantMessages(t, a, "new")
	})
}

// setClock makes the archive remember a time that differs from the host's clock, as after a step of that clock.
func setClock(t *testing.T, a *Archive, ahead time.Duration) {
	t.Helper()
	must(t, a.update(func(w *writer) error {
		w.Clock = time.Now().Add(ahead).Unix()
		return nil
	}))
}

func TestFirstStartInTheFutureExpiresNothing(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		a, limits := open(t, "a"), Limits{DefaultMaxAge, MaxBytes}
		setClock(t, a, 70*365*day)
		must(t, a.Append(event("", "today")))
		_, err := a.Prune(t.Context(), limits)
		must(t, err)
		wantMessages(t, a, "today")

		time.Sleep(DefaultMaxAge + day)
		if !a.NeedsPruning(limits) {
			t.Error("the entries no longer leave by age")
		}
		_, err = a.Prune(t.Context(), limits)
		must(t, err)
		wantMessages(t, a, "")
	})
}

func TestEventOfAHostWithAnEmptyBatteryStays(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		const behind = 20 * 365 * day
		a, b, limits := open(t, "a"), open(t, "b"), Limits{DefaultMaxAge, MaxBytes}
		setClock(t, a, behind)
		must(t, a.Append(event("", "token")))
		copyAll(t, a, b, "a")

		age(t, b, limits, behind+399*day)
		wantMessages(t, b, "token")
		age(t, b, limits, 2*day)
		wantMessages(t, b, "")
	})
}

// TestFloodDisplacesOnlyItself repeats an event, a guest's outage and the end of a watch, each far beyond the limit.
func TestFloodDisplacesOnlyItself(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		a, limits := open(t, "a"), Limits{DefaultMaxAge, 200 << 10}
		began := time.Now()
		watch := availability.Watch{ID: 1, Node: "a", From: began.Unix()}
		numbers := map[string]uint64{}
		change := func(guest string, state availability.State) Entry {
			numbers[guest]++
			return Entry{Change: &availability.Change{
				Guest: guest, Name: guest, Created: began.Unix(), Watch: 1, Number: numbers[guest], Time: time.Now().Unix(), State: state,
			}}
		}
		must(t, a.Append(event("token", "rare"), event("start", "rare"), change("calm", availability.Protected), change("flaps", availability.Protected)))
		time.Sleep(day)

		const days, rounds = 5, 1000
		for range days {
			var flood []Entry
			for range rounds {
				flood = append(flood, event("start", "again"), change("flaps", availability.Down))
				time.Sleep(day / rounds / 2)
				flood = append(flood, change("flaps", availability.Protected))
				time.Sleep(day / rounds / 2)
				watch.Until = time.Now().Unix()
				flood = append(flood, Entry{Watch: new(watch)})
			}
			must(t, a.Append(append(flood, event("token", "rare"))...))
			age(t, a, limits, 0)

			var size int64
			must(t, a.ReadSince(t.Context(), time.Time{}, func(e Entry) error {
				size += e.bytes()
				return nil
			}))
			if size > limits.Bytes || size != a.current().Bytes {
				t.Fatalf("the entries have %d bytes, and are counted as %d", size, a.current().Bytes)
			}
		}

		if rare := strings.Count(strings.Join(messages(t, a, time.Time{}), " "), "rare"); rare != days+2 {
			t.Errorf("%d rare events are left", rare)
		}
		guests := availability.Compute(facts(t, a, began), availability.Query{Since: began, Until: time.Now()}).Guests
		calm, flaps := guests[0], guests[1]
		const seconds = secondsPerDay
		if calm.Times != (availability.Times{UpSeconds: (days + 1) * seconds}) {
			t.Errorf("the calm guest has %+v", calm.Times)
		}
		if flaps.UpSeconds < seconds || flaps.UpSeconds > seconds+days*seconds/2 || flaps.UnknownSeconds == 0 {
			t.Errorf("the guest that flaps has %+v", flaps.Times)
		}
	})
}

// fillSite stores 400 days of 300 guests. Each has a backup and two changes of state a day, and the site has 100 audit events a day.
func fillSite(b *testing.B, a *Archive, began time.Time) {
	const guests, days = 300, 400
	for d := range days {
		now := began.Add(time.Duration(d) * day)
		var entries []Entry
		for g := range guests {
			id := fmt.Sprintf("651268ef-3396-4761-8958-%012d", g)
			for i, state := range []availability.State{availability.Down, availability.Protected} {
				entries = append(entries, Entry{Change: &availability.Change{
					Guest: id, Name: fmt.Sprint("guest-", g), Created: began.Unix(), Watch: 1 << 63, Number: uint64(2*d + i + 1), Time: now.Unix() + int64(5*i), State: state,
				}})
			}
			entries = append(entries, Entry{Backup: &availability.Backup{Guest: id, TimeMS: now.UnixMilli()}})
		}
		for range 100 {
			detail := map[string]string{"user": "root", "sudo_user": "anna", "method": "PATCH", "path": "/v1/vms/web", "changes": "memory=8G", "forced": "false"}
			e := model.Event{Time: model.Time{Time: now}, Kind: "requested", Message: strings.Repeat("x", 100), Detail: detail}
			entries = append(entries, Entry{Event: NewAuditEvent(e, "root PATCH vms web")})
		}
		must(b, a.Append(entries...))
	}
	must(b, a.Append(Entry{Watch: &availability.Watch{ID: 1 << 63, From: began.Unix(), Until: time.Now().Unix()}}))
}

func cpuSeconds(b *testing.B) float64 {
	var usage syscall.Rusage
	must(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
}

func BenchmarkReport(b *testing.B) {
	path := filepath.Join(b.TempDir(), FileName)
	a := openAt(b, path, "a", "boot")
	fillSite(b, a, time.Now().Add(-DefaultMaxAge))
	file, err := os.Stat(path)
	must(b, err)

	for _, days := range []time.Duration{30, 400} {
		b.Run(fmt.Sprintf("%d days", days), func(b *testing.B) {
			query := availability.Query{Since: time.Now().Add(-days * day), Until: time.Now(), Slices: 120}
			before := cpuSeconds(b)
			for b.Loop() {
				report := availability.Compute(facts(b, a, query.Since), query)
				if len(report.Guests) != 300 {
					b.Fatalf("the report has %d guests", len(report.Guests))
				}
			}
			b.ReportMetric((cpuSeconds(b)-before)/float64(b.N), "cpu-s/op")
			b.ReportMetric(float64(file.Size())/(1<<20), "file-MiB")
			b.ReportMetric(float64(a.current().Bytes)/(1<<20), "counted-MiB")
		})
	}
}

// BenchmarkCheckpoint measures the only write of an idle host, in a cluster of 16.
func BenchmarkCheckpoint(b *testing.B) {
	a := open(b, "a")
	watches := slices.Repeat([]availability.Watch{{ID: 1 << 63, Node: "node-a", Boot: strings.Repeat("b", 36), From: 1 << 31, Until: 1 << 31}}, 16)
	written := func() (bytes float64) {
		text, err := os.ReadFile("/proc/self/io")
		must(b, err)
		_, err = fmt.Sscanf(string(text), "rchar: %f\nwchar: %f", new(float64), &bytes)
		must(b, err)
		return bytes
	}

	a.TrackWatches(func() []availability.Watch { return watches })
	before := written()
	for b.Loop() {
		must(b, a.Checkpoint())
	}
	b.ReportMetric((written()-before)/float64(b.N)*float64(day/CheckpointInterval)/(1<<20), "MiB/day")
}
