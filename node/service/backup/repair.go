package backup

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/localtime"
)

// alarmRepositoryDamaged is raised while snapshots, backups or recovery points have damage that could not be repaired.
const alarmRepositoryDamaged = "repository-damaged"

const (
	repairPollInterval = 2 * time.Second
	// A repair that has failed is repeated at growing intervals, because a copy may return.
	minRepairPause = 10 * time.Second
	maxRepairPause = 10 * time.Minute
	// inheritedAlarmTime is how long a new agent may take to open its repositories, and to find their damage again.
	inheritedAlarmTime = 3 * time.Minute
	// localStoreName stands for this node's snapshots among the names of targets.
	localStoreName = ""
)

// Repairer repairs the repositories in which a reader has met damage.
type Repairer struct {
	service.Base
	targets *Targets
	spares  *Spares

	mu       sync.Mutex
	problems map[string]string // by store
}

// NewRepairer returns a Repairer.
func NewRepairer(targets *Targets, spares *Spares) *Repairer {
	return &Repairer{Base: targets.Base, targets: targets, spares: spares, problems: map[string]string{}}
}

// Run repairs until ctx is done. Each repository has its own goroutine, so that one that hangs delays no other.
func (rp *Repairer) Run(ctx context.Context) {
	began := time.Now()
	wasRaised := slices.ContainsFunc(rp.Alarms.List(), func(a api.Alarm) bool { return a.Kind == alarmRepositoryDamaged })
	names := func() []string {
		text := rp.problemText()
		if text != "" || !wasRaised || time.Since(began) > inheritedAlarmTime {
			rp.Alarms.RaiseOrClear(alarmRepositoryDamaged, "", text != "", text)
		}
		return slices.Collect(maps.Keys(rp.opened()))
	}

	var job sync.WaitGroup
	defer waitForShutdown(&job)
	job.Go(func() {
		task.ForEach(ctx, repairPollInterval, names, func(ctx context.Context, name string) { rp.watch(ctx, name, wasRaised) })
	})
	<-ctx.Done()
}

// opened returns the repositories that readers may have used. It touches no storage.
func (rp *Repairer) opened() map[string]*repository.Repository {
	all := map[string]*repository.Repository{}
	for name, store := range rp.spares.sites.OpenedStores() {
		all[name] = store.Repository()
	}
	repos := rp.spares.repos
	if local := repos.local.Opened(); local != nil {
		all[localStoreName] = local.Repository()
	}

	repos.mu.Lock()
	defer repos.mu.Unlock()
	for name, cached := range repos.open {
		all[name] = cached.repository
	}
	return all
}

func (rp *Repairer) watch(ctx context.Context, name string, mustRetry bool) {
	defer rp.setProblem(name, "")

	var restUntil, retryAt time.Time
	var pause time.Duration
	task.Every(ctx, repairPollInterval, func() {
		r := rp.opened()[name]
		began := time.Now()
		isDue := r != nil && (r.NeedsCheck() || (mustRetry && began.After(retryAt)))
		if !isDue || began.Before(restUntil) {
			return
		}

		mustRetry = !rp.repair(ctx, name)
		pause = min(2*pause+minRepairPause, maxRepairPause)
		if !mustRetry {
			pause = 0
		}
		restUntil = time.Now().Add(max(minRepairPause, pauseFactor*time.Since(began)))
		retryAt = time.Now().Add(pause)
	})
}

// repair reads the hash trees and the damaged packs of one store, and reports whether nothing is left to do.
func (rp *Repairer) repair(ctx context.Context, name string) (isSettled bool) {
	store, subject, err := rp.open(ctx, name)
	if err != nil {
		return false // an outage has its own alarms
	}
	if store == nil {
		rp.setProblem(name, "")
		return true
	}

	found, err := store.Repository().Check(ctx, false)
	if ctx.Err() != nil {
		return false
	}
	if err != nil {
		rp.setProblem(name, fmt.Sprintf("damage in %s cannot be repaired: %s", subject, oneLine(err)))
		return false
	}
	if found.Healed > 0 && found.Healed == found.Damaged {
		text := fmt.Sprintf("%d blocks of damaged or missing files in %s were stored again from intact copies; check that drive", found.Healed, subject)
		rp.Journal.Record(events.Warning, "repository-repaired", "", text)
	}

	broken, ids := describeBroken(ctx, store, found)
	if !found.ReadOnly { // which keeps no notice of what an earlier check has found
		rp.recordInCatalog(ctx, name, ids)
	}
	if len(broken) == 0 {
		rp.setProblem(name, "")
		return true
	}
	rp.setProblem(name, fmt.Sprintf("damage in %s could not be repaired, and affects %s (%d in all)", subject, broken[len(broken)-1], len(broken)))
	return false
}

// open returns a store and what to call it, or nil for a target that was removed.
func (rp *Repairer) open(ctx context.Context, name string) (_ *snapshot.Store, subject string, _ error) {
	repos := rp.spares.repos
	if name == localStoreName {
		return repos.local.Opened(), "the snapshots of node " + rp.Node, nil
	}
	if store := rp.spares.sites.OpenedStores()[name]; store != nil {
		return store, "the recovery points " + name, nil
	}

	targets, err := repos.catalog.targets()
	for _, target := range targets {
		if target.Name == name {
			store, err := repos.store(ctx, target)
			return store, "target " + name, err
		}
	}
	return nil, "", err
}

// recordInCatalog keeps retention from counting damaged backups as good ones.
func (rp *Repairer) recordInCatalog(ctx context.Context, name string, damagedIDs []string) {
	target, err := rp.targets.catalog.target(name)
	if err != nil || target.Name != name {
		return
	}

	list, _, err := rp.targets.listReadable(ctx, target)
	if err == nil {
		err = rp.targets.catalog.recordCheck(name, list, damagedIDs)
	}
	if err != nil {
		rp.Log.Warn("cannot record which backups are damaged", "target", name, "error", err)
	}
}

func (rp *Repairer) setProblem(name, text string) {
	rp.mu.Lock()
	defer rp.mu.Unlock()

	rp.problems[name] = text
	if text == "" {
		delete(rp.problems, name)
	}
}

func (rp *Repairer) problemText() string {
	rp.mu.Lock()
	defer rp.mu.Unlock()

	return strings.Join(slices.Sorted(maps.Values(rp.problems)), "; ")
}

// describeBroken names the parts that a check could not repair, and returns the IDs of their snapshots.
func describeBroken(ctx context.Context, store *snapshot.Store, found repository.CheckResult) (texts, ids []string) {
	texts = []string{}
	list, _ := store.List(ctx) // found names the unreadable records
	for _, text := range found.Broken {
		key, part, _ := strings.Cut(text, " ")
		i := slices.IndexFunc(list, func(snap snapshot.Snapshot) bool { return snap.Key == key })
		if i >= 0 {
			ids = append(ids, list[i].ID)
			text = fmt.Sprintf("%s in %s of %.63q", part, list[i].ID, list[i].Spec.Name)
		}
		texts = append(texts, events.JoinLines(text))
	}
	return texts, ids
}

// checkPoints is CheckPlace for the recovery points of a site.
func (m *Maintainer) checkPoints(ctx context.Context, name string, store *snapshot.Store, o api.BackupCheckOptions) (work api.BackupProgress, _ error) {
	found, err := store.Repository().Check(ctx, o.ReadData)
	if err != nil {
		return work, targetError("check "+name, err)
	}

	m.recordRepairs(name, found.Damaged, found.Healed)
	broken, _ := describeBroken(ctx, store, found)
	work.Place = name
	work.SnapshotProgress = api.SnapshotProgress{Phase: api.SnapshotDone, Progress: 1}
	work.Check = &api.BackupCheck{
		Backups: found.Snapshots, ReadBytes: found.Bytes, Damaged: found.Damaged, Healed: found.Healed, Broken: broken, ReadOnly: found.ReadOnly,
	}
	return work, targetError("check "+name, m.checkPointRecords(ctx, name, store.Repository(), o, work.Check))
}

// checkPointRecords adds the points whose records are missing to a check's result.
func (m *Maintainer) checkPointRecords(ctx context.Context, name string, r *repository.Repository, o api.BackupCheckOptions, check *api.BackupCheck) error {
	report, err := r.FindMissingRecords(ctx)
	if err != nil || (report.IsClean() && !o.AcceptLoss) {
		return err
	}

	var texts []string
	if report.Orphaned > 0 {
		texts = append(texts, fmt.Sprintf("the records of up to %d bytes are missing, and so are their catalog entries", report.Orphaned))
	}
	for _, e := range report.Missing {
		date := localtime.Format(e.Time)
		texts = append(texts, fmt.Sprintf("the point of guest %.63q from %s is missing: its record is snapshots/%s", e.Guest, date, e.ID))
	}
	if !o.AcceptLoss {
		check.Incomplete = true
		check.Broken = append(check.Broken, texts...)
		return nil
	}

	err = r.GiveUpMissingRecords(ctx, report)
	if err != nil {
		return err
	}
	if report.Inherited > 0 {
		texts = append(texts, "the data without a record that an older vmctl has left")
	}

	unreadable, err := r.AcceptUnreadableTrees(ctx)
	for _, e := range unreadable {
		texts = append(texts, fmt.Sprintf("the point of guest %.63q from %s lacks a part of its hash tree", e.Guest, localtime.Format(e.Time)))
	}
	if err != nil || len(texts) == 0 {
		return err
	}
	check.Accepted = texts
	m.Journal.Record(events.Warning, "backup-loss-accepted", "", fmt.Sprintf("the loss of recovery points in %s was accepted (%d)", name, len(texts)))
	return nil
}
