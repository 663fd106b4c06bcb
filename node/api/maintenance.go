package api

import (
	"context"
	"fmt"
	"net/http"
)

// NotifyTarget is a notification target with its delivery statistics.
type NotifyTarget struct {
	Target    string `json:"target"`
	Delivered int    `json:"delivered"` // notifications delivered since the agent started
	Waiting   int    `json:"waiting"`
	Lost      int    `json:"lost"` // notifications that the target rejected or that a full queue dropped
	Failing   *Time  `json:"failing_since,omitempty"`
	Error     string `json:"error,omitempty"`
}

// NotifyTest is the result of a test notification to one target.
type NotifyTest struct {
	Target string  `json:"target"`
	OK     bool    `json:"ok"`
	Millis float64 `json:"took_ms"`
	Error  string  `json:"error,omitempty"`
}

// States of guests that were migrated to another node but are not running there.
const (
	MovedStarting = "starting"
	MovedStopped  = "stopped" // the desired state is stopped
)

// NodeShutdownResult reports what happened to a node's guests when the node was shut down.
type NodeShutdownResult struct {
	Node    string            `json:"node"`
	Moved   []string          `json:"moved"`
	Stopped []UnmigratedGuest `json:"stopped"` // guests that were shut down, each with how it stopped and why it was not migrated
	Stay    []UnmigratedGuest `json:"stay"`    // guests that could not be stopped

	MovedStates map[string]string `json:"moved_states,omitempty"` // states of migrated guests that are not running on their destination
	Rebooted    []string          `json:"rebooted,omitempty"`     // those of Moved that were stopped here and booted there

	Replicas *DrainedReplicas `json:"replicas,omitempty"` // omitted if there is no third node
	Warnings []string         `json:"warnings,omitempty"`
}

// MemberRemoved is the state in which a node shows itself from its removal, or its refusal as a copy, until it leaves.
const MemberRemoved MemberState = "removed"

// PhaseMovingReplica is the phase with which DrainProgress lists a guest whose replica is leaving the node.
const PhaseMovingReplica = "moving-replica"

// DrainedReplicas reports what happened to the replicas of other nodes' guests in a drain.
type DrainedReplicas struct {
	Moved []string          `json:"moved,omitempty"` // guests that have a complete replica on another node
	Stay  []UnmigratedGuest `json:"stay,omitempty"`
}

func (b *Backend) drainWithReplicas(r request) (MaintenanceResult, error) {
	return b.Drainer.DrainWithReplicas(r.Context())
}

// DrainWithReplicas turns the node's maintenance mode on, and moves its replicas to other nodes too.
func (c *Client) DrainWithReplicas(ctx context.Context) (out MaintenanceResult, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/node/drain-replicas", nil, &out)
}

// MaintenanceResult reports what happened to a node's guests when maintenance mode was turned on or off.
type MaintenanceResult struct {
	Node  string            `json:"node"`
	On    bool              `json:"on"`
	Moved []string          `json:"moved"`
	Stay  []UnmigratedGuest `json:"stay"`

	Stopped []UnmigratedGuest `json:"stopped,omitempty"` // stopped guests that were not migrated

	MovedStates map[string]string `json:"moved_states,omitempty"` // states of migrated guests that are not running on their destination
	Rebooted    []string          `json:"rebooted,omitempty"`     // those of Moved that were stopped here and booted there

	// Away lists, at the end of a maintenance, the guests that the node had at its beginning and that are on other nodes now.
	Away []string `json:"away,omitempty"`

	Replicas *DrainedReplicas `json:"replicas,omitempty"` // set only by DrainWithReplicas
	Warnings []string         `json:"warnings,omitempty"`
}

// DrainProgress is the progress of draining a node for maintenance or shutdown. The zero value means
// that no drain is in progress.
type DrainProgress struct {
	Guests int         `json:"guests"` // total number of guests to drain
	Done   int         `json:"done"`   // guests that were migrated, or were found to have to stay on the node
	Moving []Migration `json:"moving"` // migrations in progress
}

// UnmigratedGuest names a guest that could not be migrated, and the reason.
type UnmigratedGuest struct {
	VM     string `json:"vm"`
	Reason string `json:"reason"`
}

// UnregisteredGuest is a directory with the files of a guest that is missing from this node's database.
type UnregisteredGuest struct {
	UUID    string `json:"uuid"`
	Name    string `json:"name"` // empty if the files record no name
	Path    string `json:"path"`
	Problem string `json:"problem,omitempty"` // why the guest cannot be registered as it is
	Left    bool   `json:"left,omitempty"`    // another node kept the guest when this node left the cluster
}

// RegisterOptions holds the parameters for registering an unregistered guest.
type RegisterOptions struct {
	Name           string `json:"name,omitempty"` // new name for the guest
	ConfirmPeerOff bool   `json:"confirm_peer_off,omitempty"`
}

// DivergedDisks describes diverged disks: a guest's disks as a former owner last wrote them before a
// failover. They may contain writes that the new owner never received.
type DivergedDisks struct {
	Node  string `json:"node"`
	Epoch uint64 `json:"epoch"`
	Path  string `json:"path"` // path on Node
	Bytes int64  `json:"bytes"`
	Since Time   `json:"since"`
	// ReplicaComplete is set if the new owner had every acknowledged write at the failover.
	ReplicaComplete bool `json:"replica_complete"`
	// Blocks is set if the node does not store the diverged disks in full, but only the blocks in
	// which they differ from its replica of the guest. An export rebuilds complete images from
	// those blocks and the replica.
	Blocks bool `json:"blocks,omitempty"`
	// Inexact is set if the diverged disks can no longer be rebuilt exactly. They share blocks with
	// the replica, and the node has stopped saving a shared block before replication overwrites it.
	// An export contains the newer content of such blocks.
	Inexact bool `json:"inexact,omitempty"`
	// OfReplica is set if these are not a former owner's disks, but the replica as it was before it followed a change that
	// the guest did not make. Epoch then only names them.
	OfReplica bool `json:"of_replica,omitempty"`
}

// Maintenance turns the node's maintenance mode on or off.
func (c *Client) Maintenance(ctx context.Context, enable bool) (out MaintenanceResult, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/node/maintenance", map[string]bool{"on": enable}, &out)
}

// DrainProgress returns the progress of moving all guests off the node for maintenance or shutdown.
func (c *Client) DrainProgress(ctx context.Context) (out DrainProgress, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/node/emptying", nil, &out)
}

// Shutdown drains the node and stops its agent.
func (c *Client) Shutdown(ctx context.Context) (out NodeShutdownResult, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/node/shutdown", nil, &out)
}

// NotifyTest sends a test notification to every configured webhook, mail address, program and
// system log.
func (c *Client) NotifyTest(ctx context.Context) (out []NotifyTest, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/node/notify-test", nil, &out)
}

// Unregistered lists the guests whose files are on the node but which are missing from its
// database.
func (c *Client) Unregistered(ctx context.Context) (out []UnregisteredGuest, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/node/unregistered", nil, &out)
}

// Register creates a guest from the files of an unregistered guest.
func (c *Client) Register(ctx context.Context, uuidOrName string, option RegisterOptions) (out VM, err error) {
	return out, c.callVM(ctx, http.MethodPost, "node/unregistered", uuidOrName, "", option, &out)
}

// RemoveKept deletes diverged disks, the copy of a guest's disks that its former owner set aside
// after a failover. divergedEpoch selects the copy; see DivergedDisks.Epoch. If localOnly is set, only the
// node that receives the call deletes it.
func (c *Client) RemoveKept(ctx context.Context, guestName string, divergedEpoch uint64, localOnly bool) error {
	return c.callVM(ctx, http.MethodDelete, "vms", guestName, fmt.Sprintf("/kept/%d?here=%t", divergedEpoch, localOnly), nil, nil)
}
