package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/vm/wait"
)

// The tiebreaker and the timing are in force through a pair's ha.ClusterConfig or a grown cluster's roster. Each of those is
// replaced as a whole, so a concurrent change, a growth or a rebuild can undo a change. A command therefore first records its
// change as a shared setting, and ApplySettings restores what the settings say.

// The keys of those settings.
const (
	settingTiebreaker = records.KindCluster + "/tiebreaker"
	settingLease      = records.KindCluster + "/lease"
	settingReprotect  = records.KindCluster + "/reprotect-after"
)

// clusterSetting is the value of one of those settings.
type clusterSetting struct {
	Cluster     string            `msgpack:"cluster"` // the cluster's ID, because a node that leaves keeps its settings
	Mode        ha.TiebreakerMode `msgpack:"mode,omitempty"`
	Witness     ha.NodeID         `msgpack:"witness,omitempty"`
	WitnessAddr string            `msgpack:"witness_addr,omitempty"`
	Bias        ha.NodeID         `msgpack:"bias,omitempty"`
	Duration    time.Duration     `msgpack:"duration,omitempty"` // the fence delay, the lease or the delay of re-protection
}

func (v clusterSetting) String() string {
	switch v.Mode {
	case "":
		return cmp.Or(v.Duration, ha.DefaultLeaseTiming().Lease).String()
	case ha.ModeWitness:
		return "the witness at " + v.WitnessAddr
	case ha.ModePreferredNode:
		return fmt.Sprintf("mode bias for %s", v.Bias)
	case ha.ModeFence:
		return fmt.Sprintf("mode fence with a delay of %v", v.Duration)
	}
	return "mode " + string(v.Mode)
}

func (v clusterSetting) applyToPair(key string, config *ha.ClusterConfig) {
	switch key {
	case settingTiebreaker:
		config.Mode, config.Witness, config.Bias, config.FenceDelay = v.Mode, v.Witness, v.Bias, v.Duration
	case settingLease:
		config.Lease = v.Duration
	}
}

var errOnlyInPair = api.Errorf(api.Conflict, "the cluster has grown, and that mode works only with two nodes")

func (v clusterSetting) applyToRoster(key string, roster *records.Roster) error {
	switch {
	case v.Mode == ha.ModeFence || v.Mode == ha.ModePreferredNode:
		return errOnlyInPair
	case key == settingTiebreaker:
		roster.Witness = string(v.Witness)
	case key == settingLease:
		roster.Lease = v.Duration
	case key == settingReprotect:
		roster.ReprotectAfter = v.Duration
	}
	return nil
}

// changeSetting records a user's change and puts it in force.
func (a *Adopter) changeSetting(ctx context.Context, etcd *registry.Registry, attempt, key string, value clusterSetting) error {
	value.Cluster, _, _ = a.Peers.Cluster()
	data, err := msgpack.Marshal(value)
	if err != nil {
		return err
	}
	var previous []byte
	if err := a.Peers.ChangeSetting(key, func(s records.Setting) ([]byte, error) { previous = s.Value; return data, nil }); err != nil {
		return service.Prefixed(attempt, err)
	}
	if err = a.applySetting(context.WithoutCancel(ctx), etcd, attempt, key, value); err != nil && a.replaceSetting(key, value, previous) != nil {
		pending := *api.AsError(err)
		pending.Message += "; the change may still take effect later"
		return &pending
	}
	return err
}

// replaceSetting replaces a setting, unless it has changed since it was old.
func (a *Adopter) replaceSetting(key string, old clusterSetting, value []byte) error {
	return a.Peers.ChangeSetting(key, func(s records.Setting) ([]byte, error) {
		if decodeAs[clusterSetting](s.Value) != old {
			return nil, records.ChangedMeanwhileError(key)
		}
		return value, nil
	})
}

func (a *Adopter) applySetting(ctx context.Context, etcd *registry.Registry, attempt, key string, value clusterSetting) error {
	record, _ := a.Peers.Members.MembershipAndTLSIdentity()
	if witness, ok := record.Witness(value.Witness); ok {
		witness.Addr = value.WitnessAddr
		if err := a.Peers.Members.SetWitness(witness); err != nil {
			return err
		}
	}
	if a.Peers.Members.IsGrown() {
		return updateRoster(ctx, a.Base, etcd, attempt, func(roster *records.Roster) error { return value.applyToRoster(key, roster) })
	}
	return a.configure(ctx, func(config *ha.ClusterConfig) { value.applyToPair(key, config) })
}

// decodeAs returns the zero value for a removed or unreadable setting.
func decodeAs[T any](data []byte) (value T) {
	if msgpack.Unmarshal(data, &value) != nil {
		return *new(T)
	}
	return value
}

// awaitPeerConfig waits until this node has the configuration that a pair's other node has last advertised. The heartbeats carry
// it, so it can arrive later than a record sync.
func (r *Reporter) awaitPeerConfig(ctx context.Context, attempt, peer string) error {
	generation := r.Peers.Info(peer).ConfigGeneration
	for deadline := time.Now().Add(2 * service.RequestTimeout); r.ConfigGeneration(ctx) < generation; wait.Sleep(ctx, 20*time.Millisecond) {
		if time.Now().After(deadline) || ctx.Err() != nil {
			return api.Errorf(api.Conflict, "%s: a change on node %s has not arrived here yet", attempt, peer).WithHint("Try again, or run the command there.")
		}
	}
	return nil
}

// change is changeSetting on top of the peer's latest configuration.
func (t *Tiebreaker) change(ctx context.Context, attempt, key string, value clusterSetting) error {
	limited, cancel := context.WithTimeout(ctx, service.RequestTimeout)
	defer cancel()
	// A new peer answers before its heartbeats arrive, so always try.
	if peer, paired := t.Peers.Members.Peer(); paired && t.Peers.SyncWith(limited, peer.Name) == nil {
		if err := t.reporter.awaitPeerConfig(ctx, attempt, peer.Name); err != nil {
			return err
		}
	}
	return t.adopter.changeSetting(ctx, t.registry, attempt, key, value)
}

// drift is a setting that is not in force.
type drift struct{ set, inForce clusterSetting }

// drifts returns the settings that are not in force, by key.
func (t *Tiebreaker) drifts(ctx context.Context) map[string]drift {
	settings, err := t.Peers.Settings()
	record, id := t.Peers.Members.MembershipAndTLSIdentity()
	if err != nil || id == nil || record.Roster.IsActive() && !record.Roster.Has(t.Node) {
		return nil
	}
	var config ha.ClusterConfig
	inForce := map[string]clusterSetting{}
	if roster := record.Roster; roster.IsActive() {
		if config = (ha.ClusterConfig{Mode: ha.ModeNone, Witness: ha.NodeID(roster.Witness), Lease: roster.Lease}); roster.Witness != "" {
			config.Mode = ha.ModeWitness
		}
		inForce[settingReprotect] = clusterSetting{Duration: roster.ReprotectAfter}
	} else if core, err := t.core.GuestStatus(ctx, ""); err == nil {
		config = core.Cluster
	} else {
		return nil
	}
	witness, _ := record.Witness(config.Witness)
	inForce[settingTiebreaker] = clusterSetting{
		Mode: config.Mode, Witness: config.Witness, WitnessAddr: witness.Addr, Bias: config.Bias, Duration: config.FenceDelay,
	}
	inForce[settingLease] = clusterSetting{Duration: config.Lease}
	drifts := map[string]drift{}
	for key, actual := range inForce {
		actual.Cluster = id.Cluster
		if set := decodeAs[clusterSetting](settings[key].Value); set.Cluster == id.Cluster && set != actual {
			drifts[key] = drift{set, actual}
		}
	}
	return drifts
}

// ApplySettings puts the settings in force that a concurrent change has undone, until ctx is done.
func (t *Tiebreaker) ApplySettings(ctx context.Context) {
	var last map[string]drift
	task.Every(ctx, time.Second, func() {
		drifts := t.drifts(ctx)
		isLasting := len(drifts) > 0 && maps.Equal(drifts, last) // a command applies its own change at once
		if last = drifts; !isLasting || t.catchUp(ctx) != nil || !maps.Equal(drifts, t.drifts(ctx)) {
			return
		}
		for _, key := range slices.Sorted(maps.Keys(drifts)) {
			if err := t.correct(ctx, key, drifts[key]); err != nil {
				t.Log.Info("cannot put a setting in force yet", "setting", key, "error", err)
			}
		}
	})
}

// catchUp fetches the settings behind the configuration that this node has now.
func (t *Tiebreaker) catchUp(ctx context.Context) error {
	synced := t.Peers.SyncAll(ctx)
	peer, paired := t.Peers.Members.Peer()
	switch {
	case t.Peers.Members.IsGrown():
		_, err := pullSettings(ctx, t.Base, t.registry, registry.SettingsCursor{})
		return err
	case !paired:
		return nil
	case len(synced) == 0:
		return errors.New("the partner does not answer")
	}
	return t.reporter.awaitPeerConfig(ctx, "merge the settings", peer.Name)
}

func (t *Tiebreaker) correct(ctx context.Context, key string, d drift) error {
	drop := func(reason string) error {
		err := t.adopter.replaceSetting(key, d.set, nil)
		if err == nil {
			t.Journal.Record(events.Warning, "setting-replaced", "", fmt.Sprintf("%s is %s, which has replaced %s: %s", key, d.inForce, d.set, reason))
		}
		return err
	}
	if t.Peers.Members.IsGrown() && d.set.applyToRoster(key, new(records.Roster)) != nil {
		return drop(errOnlyInPair.Error())
	}
	err := t.adopter.applySetting(ctx, t.registry, "merge the settings", key, d.set)
	if err == nil {
		t.Journal.Record(events.Info, "setting-merged", "", fmt.Sprintf("after a merge of the nodes' changes, %s is %s instead of %s", key, d.set, d.inForce))
	}
	return err
}

// CommitSetting changes a setting in the etcd of a grown cluster.
func (s *Service) CommitSetting(ctx context.Context, key string, next func(committed records.Setting) (records.Setting, error)) error {
	return s.registry.UpdateSetting(ctx, key, next)
}

// pullInterval is long, because the record syncs carry the settings too.
const pullInterval = 10 * time.Second

// PullSettings fetches the settings that a node has committed in etcd, but has not passed on before it failed.
func (s *Service) PullSettings(ctx context.Context) {
	s.Peers.Members.AwaitRoster(ctx)
	var cursor registry.SettingsCursor
	task.Every(ctx, pullInterval, func() {
		if !s.Peers.Members.IsGrown() {
			return
		}
		if next, err := pullSettings(ctx, s.Base, s.registry, cursor); err == nil { // etcd has an alarm of its own
			cursor = next
		}
	})
}

func pullSettings(ctx context.Context, base service.Base, etcd *registry.Registry, since registry.SettingsCursor) (registry.SettingsCursor, error) {
	settings, next, err := etcd.SettingsSince(ctx, since)
	if err != nil || len(settings) == 0 {
		return next, err
	}
	return next, base.Peers.Syncer.MergeCommitted(settings)
}
