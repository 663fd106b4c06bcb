package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/lease"
	"vmctl/node/peerapi"
	"vmctl/node/registry"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// Tiebreaker configures the lease duration and what prevents split brain: a witness, fencing or a preferred node. It
// implements api.TiebreakerManager.
type Tiebreaker struct {
	service.Base
	core     *lease.Driver
	clientOf peerapi.ClientFunc
	registry *registry.Registry
	device   *fence.Device // powers off the peer, or is nil
	watchdog Watchdog
	adopter  *Adopter
	reporter *Reporter
}

// NewTiebreaker returns a Tiebreaker.
func NewTiebreaker(base service.Base, core *lease.Driver, clientOf peerapi.ClientFunc, registry *registry.Registry, device *fence.Device,
	watchdog Watchdog, adopter *Adopter, reporter *Reporter,
) *Tiebreaker {
	return &Tiebreaker{Base: base, core: core, clientOf: clientOf, registry: registry, device: device, watchdog: watchdog, adopter: adopter, reporter: reporter}
}

// fenceCheckInterval is how often the fencing device is tested, so that a broken device is noticed
// before it is needed.
const fenceCheckInterval = 10 * time.Minute

// FencePeer powers off the peer and reports the result to the lease core.
func (t *Tiebreaker) FencePeer(ctx context.Context, order ha.Fence) {
	result := ha.Fenced{ID: order.ID, Err: "this node has no fencing device in its config file"}
	if device := t.device; device != nil {
		t.Journal.Record(events.Alarm, "fencing", "", fmt.Sprintf("%s is unreachable: powering it off with %s", order.Node, device.Agent))
		err := device.PowerOff(ctx, t.Log)
		if ctx.Err() != nil {
			return // the next agent orders its own fence operation
		}
		result.OK, result.Err = err == nil, ""
		if err != nil {
			result.Err = err.Error()
		}
	}
	if result.OK {
		t.Journal.Record(events.Warning, "fenced", "", fmt.Sprintf("%s is off, as %s confirmed", order.Node, t.device.Agent))
	}
	t.core.Submit(result)
}

// CheckFence queries the peer's power state through this node's fencing device, without changing
// it.
func (t *Tiebreaker) CheckFence(ctx context.Context) (api.FenceCheck, error) {
	check := api.FenceCheck{Node: t.Node}
	other, _ := t.Peers.Members.Peer()
	device := t.device
	if t.Peers.Members.IsGrown() {
		return check, api.Errorf(api.Conflict, "check the fencing device: a grown cluster uses none, because its nodes are each other's witnesses")
	}
	if other.Name == "" {
		return check, api.Errorf(api.Conflict, "check the fencing device: node %s has no partner", t.Node).WithHint("See `vmctl cluster join --help`.")
	}
	if device == nil {
		return check, api.Errorf(api.Conflict, "check the fencing device: node %s has no fencing device for %s", t.Node, other.Name).
			WithHint("Add a section `fence:` to the config file of that node (see the example there), then restart its agent.")
	}
	check.Agent, check.Peer = device.Agent, other.Name
	power, err := device.QueryPowerState(ctx, t.Log)
	if errors.Is(err, fence.ErrAgentMissing) {
		return check, api.Errorf(api.Failed, "the fence agent %s is not installed on node %s", device.Agent, t.Node).
			WithHint("Install the package fence-agents there, or correct `agent` in the section `fence:` of its config file.")
	}
	if err != nil {
		return check, api.Errorf(api.Failed, "the fencing device of node %s does not report whether %s is on: %v", t.Node, other.Name, err)
	}
	check.Power = power.String()
	if power == fence.PowerOff && t.Peers.IsReachable(other.Name) {
		return check, api.Errorf(api.Failed, "the fencing device of node %s says that %s is off, but that node is on: the device belongs to another machine",
			t.Node, other.Name)
	}
	return check, nil
}

// WatchFenceDevice raises an alarm while the mode is fence and this node's fencing device fails its
// check.
func (t *Tiebreaker) WatchFenceDevice(ctx context.Context) {
	const kind = "fence-unverified"
	var checked time.Time
	task.Every(ctx, time.Second, func() {
		var mode ha.TiebreakerMode
		if t.core.WithLeaseStateMachine(ctx, func(core *ha.LeaseCore) { mode = core.Status().Cluster.Mode }) != nil {
			return
		}
		if mode != ha.ModeFence {
			t.Alarms.RaiseOrClear(kind, "", false, "")
			checked = time.Time{}
			return
		}
		if time.Since(checked) < fenceCheckInterval {
			return
		}
		_, err := t.CheckFence(ctx)
		if ctx.Err() != nil {
			return
		}
		checked = time.Now()
		text := ""
		if err != nil {
			text = err.Error()
		}
		t.Alarms.RaiseOrClear(kind, "", err != nil, text)
	})
}

// SetMode changes the tiebreaker, which decides where guests run when the nodes cannot reach each
// other.
func (t *Tiebreaker) SetMode(ctx context.Context, change api.ModeChange) (api.Cluster, error) {
	other, paired := t.Peers.Members.Peer()
	mode := ha.TiebreakerMode(change.Mode)
	switch {
	case t.Peers.Members.Identity() == nil:
		return api.Cluster{}, cluster.NotInClusterError("set the mode " + change.Mode)
	case t.Peers.Members.IsGrown():
		return api.Cluster{}, api.Errorf(api.Conflict, "set the mode %s: in a grown cluster, the nodes are each other's witnesses", mode).
			WithHint("See `vmctl cluster shrink --help`.")
	case mode == ha.ModeWitness:
		return api.Cluster{}, api.Errorf(api.Usage, "set the mode witness: add a witness instead").
			WithHint("Use `vmctl witness add ADDR:PORT --token TOKEN`.")
	case mode != ha.ModeNone && mode != ha.ModeFence && mode != ha.ModePreferredNode:
		return api.Cluster{}, api.Errorf(api.Usage, "set the mode %q: use none, fence or bias", change.Mode)
	case mode == ha.ModePreferredNode && change.Bias != t.Node && (change.Bias != other.Name || !paired):
		return api.Cluster{}, api.Errorf(api.Usage, "set the mode bias: %q is not one of the two nodes", change.Bias).
			WithHint("Name the node with --bias NODE.")
	case mode != ha.ModeNone && !paired:
		return api.Cluster{}, api.Errorf(api.Conflict, "set the mode %s: no other node has joined yet", mode).WithHint("See `vmctl cluster join`.")
	}
	if err := t.checkTiebreakerChange(ctx, "set the mode "+change.Mode); err != nil {
		return api.Cluster{}, err
	}
	if mode == ha.ModeFence {
		if err := t.checkBothFences(ctx, other.Name); err != nil {
			return api.Cluster{}, err
		}
	}
	value := clusterSetting{Mode: mode}
	switch mode {
	case ha.ModePreferredNode:
		value.Bias = ha.NodeID(change.Bias)
	case ha.ModeFence:
		value.Duration = service.Seconds(change.DelaySeconds)
	}
	if err := t.change(ctx, "set the mode "+change.Mode, settingTiebreaker, value); err != nil {
		return api.Cluster{}, err
	}
	texts := map[ha.TiebreakerMode]string{
		ha.ModeNone:          "mode none: there is no automatic failover when a node dies",
		ha.ModeFence:         "mode fence: an unreachable node is powered off by its partner, which then takes over its guests",
		ha.ModePreferredNode: "mode bias: only " + change.Bias + " takes guests over automatically",
	}
	t.Journal.Record(events.Warning, "mode-changed", "", texts[mode])
	return t.reporter.Cluster(ctx)
}

// checkTiebreakerChange refuses to change the tiebreaker, such as the witness, while the peer is
// unreachable. The nodes would then disagree on the tiebreaker, and neither could take over the
// other's guests. A cluster that has no tiebreaker may always get one.
func (t *Tiebreaker) checkTiebreakerChange(ctx context.Context, what string) error {
	core, err := t.core.GuestStatus(ctx, "")
	if err != nil {
		return err
	}
	other, paired := t.Peers.Members.Peer()
	if core.Cluster.Mode == ha.ModeNone || !paired || lease.IsVoterReachable(core, core.PeerLastSeen) {
		return nil
	}
	return api.Errorf(api.Unsafe, "%s: node %s is unreachable, and the current mode must still decide where its guests run", what, other.Name).
		WithHint("Wait until its guests have failed over, or bring %s back. If neither is possible, use `vmctl ha promote VM --confirm-peer-off`.", other.Name)
}

// checkBothFences returns an error unless the fencing devices of both nodes work.
func (t *Tiebreaker) checkBothFences(ctx context.Context, other string) error {
	if _, err := t.CheckFence(ctx); err != nil {
		return err
	}
	if !t.Peers.IsReachable(other) {
		return api.Errorf(api.Unreachable, "set the mode fence: node %s does not answer, so its fencing device cannot be checked", other)
	}
	_, err := t.clientOf(other).CheckFence(ctx)
	return err
}

// AddWitness enrols the cluster with the witness at addr and makes that witness the tiebreaker.
func (t *Tiebreaker) AddWitness(ctx context.Context, addr, witnessToken string) (api.Witness, error) {
	id := t.Peers.Members.Identity()
	if id == nil {
		return api.Witness{}, cluster.NotInClusterError("add a witness")
	}
	if witnessToken == "" && addr != "" {
		return t.followWitness(ctx, addr)
	}
	token, err := transport.ParseOneTimeToken(witnessToken, transport.WitnessToken)
	if err != nil {
		return api.Witness{}, api.Errorf(api.Usage, "%v", err)
	}
	addr, err = transport.AddrOrFromToken(addr, witnessToken, transport.WitnessToken)
	if err = cmp.Or(err, transport.CheckAddr(addr, transport.WitnessPort)); err != nil {
		return api.Witness{}, api.Errorf(api.Usage, "add a witness: %v", err)
	}
	if err := t.checkTiebreakerChange(ctx, "add a witness"); err != nil {
		return api.Witness{}, err
	}
	if err := t.Peers.CheckSettingsWritable(ctx); err != nil { // the enrolment uses the token up
		return api.Witness{}, service.Prefixed("add a witness", err)
	}
	reply, err := id.EnrolWithWitness(ctx, t.Peers.Members.Network(), addr, token)
	if err != nil {
		return api.Witness{}, cluster.ConnectErrorWithHint(err,
			"Check that the witness runs there (`systemctl status vmctl-witness`) and that the port is open.",
			"`vmctl witness token` on the machine with that address prints its token.")
	}
	witness := cluster.Witness{ID: transport.WitnessID(token.Fingerprint), Name: reply.Witness, Addr: addr, Fingerprint: token.Fingerprint}
	if err := t.useWitness(ctx, witness); err != nil {
		return api.Witness{}, err
	}
	role := "now decides failovers"
	if len(t.Peers.Names()) > 1 {
		role = "now votes for a pair when no node can"
	}
	t.Journal.Record(events.Info, "witness-added", "", fmt.Sprintf("the witness %s at %s %s", witness.Name, addr, role))
	return api.Witness{Name: witness.Name, Addr: addr, Reachable: true}, nil
}

func (t *Tiebreaker) useWitness(ctx context.Context, witness cluster.Witness) error {
	err := t.Peers.Members.SetWitness(witness)
	if err != nil {
		return err
	}

	t.Peers.SyncAll(ctx) // the other nodes need the address before they use the witness
	value := clusterSetting{Mode: ha.ModeWitness, Witness: ha.NodeID(witness.ID), WitnessAddr: witness.Addr}
	return t.change(ctx, "add a witness", settingTiebreaker, value)
}

// followWitness stores a new address of the cluster's witness. Its key identifies it, and the tiebreaker stays the same.
func (t *Tiebreaker) followWitness(ctx context.Context, addr string) (api.Witness, error) {
	const tokenHint = "For another witness, add --token with what `vmctl witness token` prints there."
	err := transport.CheckAddr(addr, transport.WitnessPort)
	if err != nil {
		return api.Witness{}, api.Errorf(api.Usage, "add a witness: %v", err)
	}

	id, err := currentWitness(ctx, t.Peers.Members, t.core)
	if err != nil {
		return api.Witness{}, err
	}
	record, _ := t.Peers.Members.MembershipAndTLSIdentity()
	witness, isKnown := record.Witness(ha.NodeID(id))
	if !isKnown {
		return api.Witness{}, api.Errorf(api.Usage, "add a witness: the token is missing").WithHint(tokenHint)
	}

	witness.Addr = addr
	err = t.Peers.Members.ProbeWitness(ctx, witness)
	if err != nil {
		return api.Witness{}, api.Errorf(api.Unreachable, "add a witness: the witness %s does not answer at %s: %v", witness.Name, addr, err).WithHint(tokenHint)
	}
	err = t.Peers.CheckSettingsWritable(ctx)
	if err == nil {
		err = t.useWitness(ctx, witness)
	}
	if err != nil {
		return api.Witness{}, err
	}

	t.Journal.Record(events.Info, "witness-added", "", fmt.Sprintf("the witness %s is now at %s", witness.Name, addr))
	return api.Witness{Name: witness.Name, Addr: addr, Reachable: true}, nil
}

// RemoveWitness removes the witness from the cluster.
func (t *Tiebreaker) RemoveWitness(ctx context.Context) error {
	cluster, err := t.reporter.Cluster(ctx)
	if err != nil {
		return err
	}
	if cluster.Witness == nil {
		return api.Errorf(api.NotFound, "remove the witness: there is none")
	}
	if err := t.checkTiebreakerChange(ctx, "remove the witness"); err != nil {
		return err
	}
	err = t.change(ctx, "remove the witness", settingTiebreaker, clusterSetting{Mode: ha.ModeNone})
	if err == nil && len(cluster.Members) > 2 {
		t.Journal.Record(events.Warning, "witness-removed", "", "the witness was removed: only nodes act as witnesses now")
	} else if err == nil {
		t.Journal.Record(events.Warning, "witness-removed", "", "the witness was removed: there is no automatic failover when a node dies")
	}
	return err
}
