package api

import (
	"context"
	"net/http"
)

// Request bodies that have no exported type.
type (
	promoteRequest struct {
		ConfirmPeerOff bool     `json:"confirm_peer_off"`
		ConfirmOff     []string `json:"confirm_off,omitempty"` // further nodes of a grown cluster that are powered off
		AcceptLoss     bool     `json:"accept_loss,omitempty"` // promote even a damaged replica
	}
	initRequest struct {
		Name   string `json:"name"`
		Listen string `json:"listen,omitempty"`
	}
	witnessRequest struct {
		Addr  string `json:"addr"`
		Token string `json:"token"`
	}
)

// JoinRequest adds a node to the cluster of the node at Addr.
type JoinRequest struct {
	Listen string `json:"listen,omitempty"` // where this node listens for the others
	Addr   string `json:"addr"`
	Token  string `json:"token"`
	// AllowUnencrypted accepts a cluster of both encrypted and unencrypted hosts.
	AllowUnencrypted bool `json:"allow_unencrypted,omitempty"`
}

func (b *Backend) showStatus(r request) (Status, error) {
	return b.Status.Overview(r.Context())
}

func (b *Backend) showHA(r request) (HAStatus, error) {
	return b.Status.HA(r.Context())
}

func (b *Backend) explainPlacement(r request) (FailoverExplanation, error) {
	return b.Status.Why(r.Context(), r.guest())
}

func (b *Backend) promote(r request, in promoteRequest) (VM, error) {
	if in.AcceptLoss {
		return b.Power.PromoteAcceptingLoss(r.Context(), r.guest(), in.ConfirmPeerOff, in.ConfirmOff)
	}
	return b.Power.PromoteWithHostsOff(r.Context(), r.guest(), in.ConfirmPeerOff, in.ConfirmOff)
}

func (b *Backend) setMaintenance(r request, in OnOffRequest) (MaintenanceResult, error) {
	summary := "end maintenance"
	if in.On {
		summary = "start maintenance"
	}
	summarizeJob(r.Context(), summary)
	return b.Drainer.Maintenance(r.Context(), in.On)
}

func (b *Backend) showDrain(r request) (DrainProgress, error) {
	return b.Drainer.DrainProgress(r.Context())
}

func (b *Backend) shutDown(r request) (NodeShutdownResult, error) {
	return b.Drainer.Shutdown(r.Context())
}

func (b *Backend) testNotifications(r request) ([]NotifyTest, error) {
	return b.TestNotifications(r.Context())
}

func (b *Backend) listUnregistered(r request) ([]UnregisteredGuest, error) {
	return b.Registrar.Unregistered(r.Context())
}

func (b *Backend) register(r request, in RegisterOptions) (VM, error) {
	return b.Registrar.Register(r.Context(), r.guest(), in)
}

func (b *Backend) showCluster(r request) (Cluster, error) {
	return b.DescribeCluster(r.Context())
}

// Departure is the result of leaving a cluster.
type Departure struct {
	Warnings []string `json:"warnings,omitempty"` // what becomes of the cluster's settings
}

func (b *Backend) leaveCluster(r request) (Departure, error) {
	warnings, err := b.Membership.LeaveWarnings()
	if err != nil {
		return Departure{}, err
	}
	return Departure{Warnings: warnings}, b.Membership.Leave(r.Context())
}

func (b *Backend) initCluster(r request, in initRequest) (Cluster, error) {
	return b.enterCluster(in.Listen, func() (Cluster, error) { return b.Membership.Init(r.Context(), in.Name) })
}

func (b *Backend) createJoinToken(r request) (JoinToken, error) {
	return b.Membership.NewToken(r.Context())
}

func (b *Backend) joinCluster(r request, in JoinRequest) (Cluster, error) {
	return b.enterCluster(in.Listen, func() (Cluster, error) { return b.Membership.Join(r.Context(), in.Addr, in.Token, in.AllowUnencrypted) })
}

func (b *Backend) setMode(r request, in ModeChange) (Cluster, error) {
	return b.Tiebreaker.SetMode(r.Context(), in)
}

func (b *Backend) setLease(r request, in LeaseChange) (Cluster, error) {
	return b.Tiebreaker.SetLease(r.Context(), in)
}

func (b *Backend) checkFence(r request) (FenceCheck, error) {
	return b.Tiebreaker.CheckFence(r.Context())
}

func (b *Backend) addWitness(r request, in witnessRequest) (Witness, error) {
	return b.Tiebreaker.AddWitness(r.Context(), in.Addr, in.Token)
}

func (b *Backend) removeWitness(r request) (empty, error) {
	return empty{}, b.Tiebreaker.RemoveWitness(r.Context())
}

func (b *Backend) enterCluster(listen string, enter func() (Cluster, error)) (entered Cluster, err error) {
	err = b.WithPeerListener(listen, func() error {
		entered, err = enter()
		return err
	})
	return entered, err
}

// NodeAlarms lists the active alarms of one node.
type NodeAlarms struct {
	Node   string  `json:"node"`
	Alarms []Alarm `json:"alarms"`
}

func (b *Backend) listAlarms(r request) ([]NodeAlarms, error) {
	return b.Status.Standing(r.Context(), r.fromPeer()), nil
}

// StandingAlarms returns the active alarms of all nodes.
func StandingAlarms(ctx context.Context, c *Client) (out []NodeAlarms, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/alarms", nil, &out)
}
