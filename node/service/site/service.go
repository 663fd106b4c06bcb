package site

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service"
	"vmctl/node/service/storage"
	"vmctl/node/task"
	"vmctl/store/mounts"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

const (
	refreshInterval = 5 * time.Second

	// alarmIncomplete is active while this host lacks something that its predecessor had, or that the site's notifications need.
	alarmIncomplete = "host-incomplete"
	// reminderTime ends the alarm about something that a replacement lacks on purpose.
	reminderTime = 7 * 24 * time.Hour
)

// Deps holds what a Service reads and sets.
type Deps struct {
	Notifier *events.Notifier
	Pools    *pool.Manager
	Storage  *storage.Service
	// Console returns the options with which the user has enabled this host's web console, or nil.
	Console           func() (*api.ConsoleOptions, error)
	IsConsoleDisabled func() (bool, error)
	BackupDirs        func() ([]string, error)
	Capabilities      func() specs.QEMUCapabilities
}

// Service publishes this host's record, and follows those of the others.
type Service struct {
	service.Base
	settings *Settings
	deps     Deps

	mu         task.Mutex // held during a refresh
	hasWorked  map[events.NotifyTarget]bool
	incomplete string            // the text of alarmIncomplete, or ""
	renamed    map[string]string // see followRenames
}

// New returns a Service.
func New(base service.Base, settings *Settings, deps Deps) *Service {
	return &Service{Base: base, settings: settings, deps: deps, hasWorked: map[events.NotifyTarget]bool{}}
}

// Run keeps this host's record and settings current until ctx is done.
func (s *Service) Run(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, refreshInterval) {
		s.Refresh(ctx)
	}
}

// Refresh does at once what Run does regularly. It returns what this host lacks, or "".
func (s *Service) Refresh(ctx context.Context) (lacks string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	err := s.refresh(ctx)
	if err != nil && ctx.Err() == nil {
		s.Log.Warn("cannot share this host's settings with the site; will retry", "error", err)
	}
	return s.incomplete
}

func (s *Service) refresh(ctx context.Context) error {
	published, others, err := s.settings.readHosts()
	if err != nil {
		return err
	}

	s.updatePlainHostAlarm(ctx)
	var lacking inventory
	if _, _, isInCluster := s.Peers.Cluster(); isInCluster {
		lacking, err = s.publish(published, others)
		err = errors.Join(err, s.publishEncryptedDisks(ctx))
	}

	sortByPrecedence(others, s.isGone)
	renamed, renameErr := s.followRenames(effectiveThresholds(s.settings.file.Thresholds, others).Guests)
	err = errors.Join(err, renameErr)
	s.renamed = renamed
	s.settings.combine(others, renamed)
	for _, removed := range s.deps.Notifier.SetTargets(s.settings.Notify(), s.Alarms) {
		s.Journal.Record(events.Warning, "notifications-dropped", "", removed.Message())
	}
	if err != nil {
		return err
	}

	problems := append(s.unusableTargets(ctx), s.silenceAfterRevocation(others)...)
	if len(lacking) > 0 {
		problems = append(problems, fmt.Sprintf("this host lacks what the former host of node %s had: %v", s.Node, lacking))
	}
	if ctx.Err() == nil {
		s.incomplete = strings.Join(problems, ". ")
		s.Alarms.RaiseOrClear(alarmIncomplete, "", s.incomplete != "", s.incomplete)
	}
	return nil
}

func (s *Service) isGone(host hostRecord) bool {
	return host.isReplaced() || host.Node == s.Node || !s.Peers.IsMember(host.Node) || s.Peers.IsRevoked(host.Node)
}

// publish stores this host's record, and its consequences for the hosts that are gone, also in others. It returns what this host
// lacks of its predecessors.
func (s *Service) publish(published *hostRecord, others []hostRecord) (lacking inventory, _ error) {
	own, present, err := s.describeSelf(published)
	if err != nil {
		return nil, err
	}

	// The hosts that are gone come first, so that a crash cannot hide the change of the file.
	hasChanged := published != nil && s.settings.file.Notify != nil && !own.Notify.HasSameTargets(published.Notify)
	for i, host := range others {
		if !s.isGone(host) || host.isApplied() {
			continue
		}

		equipped := own
		equipped.Inventory = slices.Concat(own.Inventory, host.Inventory.presentIn(present))
		others[i] = afterHost(host, equipped, hasChanged, time.Now())
		err := s.store(&host, others[i])
		if err != nil {
			return nil, err
		}

		s.reportEndedTargets(host, others[i], own)
		if host.Node == s.Node {
			lacking = append(lacking, others[i].Inventory.without(equipped.Inventory).without(lacking)...)
		}
	}
	return lacking, s.store(published, own)
}

// afterHost returns the record of a host that is gone. Nobody can edit its file any more, so its targets last until the
// administrator says anew what they should be.
func afterHost(gone, own hostRecord, hasNotifyChanged bool, now time.Time) hostRecord {
	isPredecessor := gone.Node == own.Node
	if (hasNotifyChanged && overridesSite(own.Notify)) || (isPredecessor && tellsSomebody(own.Notify)) {
		gone.Notify = nil
	}
	if !isPredecessor {
		return gone
	}

	if !gone.isReplaced() {
		gone.ReplacedAt = now
	}
	if len(gone.Inventory.without(own.Inventory)) == 0 || now.Sub(gone.ReplacedAt) > reminderTime {
		gone.Inventory = nil
	}
	return gone
}

func (s *Service) reportEndedTargets(before, after, own hostRecord) {
	if len(after.Notify) > 0 {
		return
	}

	for _, target := range before.Notify {
		if !slices.ContainsFunc(own.Notify, target.HasSameDestination) {
			s.Journal.Record(events.Warning, "setting-replaced", "", fmt.Sprintf(
				"this host's config file has replaced the notification targets of the former host of node %s, and lacks %s", before.Node, target.Name()))
		}
	}
}

// store writes a record only if it has changed.
func (s *Service) store(old *hostRecord, next hostRecord) error {
	before, beforeErr := msgpack.Marshal(old)
	after, afterErr := msgpack.Marshal(next)
	err := errors.Join(beforeErr, afterErr)
	if err != nil || records.SameValue(before, after) {
		return err
	}

	defer s.Peers.TriggerSync()
	return s.settings.hosts.Set(next.key(), &next)
}

func (s *Service) describeSelf(published *hostRecord) (hostRecord, facts, error) {
	var previous hostRecord
	if published != nil {
		previous = *published
	}

	console, consoleErr := s.deps.Console()
	isDisabled, disabledErr := s.deps.IsConsoleDisabled()
	table, mountsErr := mounts.Read()
	backupDirs, backupsErr := s.deps.BackupDirs()
	err := errors.Join(consoleErr, disabledErr, mountsErr, backupsErr)
	if err != nil {
		return hostRecord{}, facts{}, err
	}

	file := s.settings.file
	f := facts{pools: s.deps.Pools.Statuses(), links: s.Peers.Offer().Links, mounts: table, labels: file.Labels, backupDirs: backupDirs}
	for _, g := range s.Guests.List() {
		f.guests = append(f.guests, g.Spec())
	}
	if console != nil {
		f.certificate = console.Certificate
	}

	qemu := s.deps.Capabilities()
	if !qemu.TCG.FeaturesKnown() { // QEMU has not been probed yet
		qemu = previous.QEMU
	}

	return hostRecord{
		QEMU: qemu,
		Node: s.Node, ID: s.settings.identity.ID, Since: s.settings.identity.Since,
		Notify: file.Notify.WithFileContents(previous.Notify), Thresholds: file.Thresholds, Console: console,
		Inventory: takeInventory(f, previous.Inventory), IsConsoleOff: console == nil && (isDisabled || s.settings.identity.KeepsConsoleOff),
	}, f, nil
}

// unusableTargets describes the other hosts' targets that need a program or a local server that this host lacks.
func (s *Service) unusableTargets(ctx context.Context) (problems []string) {
	if s.settings.HasOnlyOwnTargets() { // the alarm about the configuration covers those
		return nil
	}

	for _, target := range s.settings.Notify() {
		err := target.CheckFiles()
		if err == nil && !s.hasWorked[target] { // a mail server logs each connection
			err = target.CheckLocalServer(ctx)
		}

		s.hasWorked[target] = err == nil
		if err != nil {
			problems = append(problems, fmt.Sprintf("this host cannot send the site's notifications to %s: %v; "+
				"provide that here too, or give this host its own `notify` in /etc/vmctl/vmctl.yaml", target.Name(), err))
		}
	}
	return problems
}
