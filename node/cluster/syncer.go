package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// ConnPurposeRecordSync identifies the connections on which the nodes synchronize their records.
const ConnPurposeRecordSync = "records"

// syncInterval is how often the nodes synchronize when nothing has changed.
const syncInterval = 15 * time.Second

// minSyncGap is the minimum pause between two syncs with a node. It batches changes that come in
// bursts, as when a guest starts or stops, because each sync costs both hosts milliseconds.
const minSyncGap = 50 * time.Millisecond

// Local is this node's side of a record sync.
type Local interface {
	// Info returns what this node advertises about itself.
	Info() NodeInfo
	// DivergedDisks returns this node's diverged disks, by the guest's UUID.
	DivergedDisks() map[string][]records.DivergedDisks
	// MergeGuestRecord receives a newer guest record, once it is stored.
	MergeGuestRecord(id string, record records.Guest)
	// AdoptRoster receives a newer roster.
	AdoptRoster(*records.Roster) error
	// CommitSetting changes a setting in the etcd of a grown cluster; see registry.Registry.UpdateSetting.
	CommitSetting(ctx context.Context, key string, next func(committed records.Setting) (records.Setting, error)) error
}

// Reachability tells which nodes answer. lease.Driver implements it.
type Reachability interface {
	IsReachable(node string) bool
}

// RecordSyncer synchronizes the guest records, settings and backup records of all nodes.
// Each node syncs with every other one.
type RecordSyncer struct {
	self     *LocalNode
	local    Local
	monitor  *PeerMonitor
	detector Reachability
	db       *store.DB
	members  *Members
	log      *slog.Logger
	cache    sharedRecordCache

	// mergeMu is held during a merge and while this node leaves its cluster, so that a sync in
	// progress cannot add records after the node has left.
	mergeMu sync.Mutex

	mu             sync.Mutex
	tombstoneSince map[string]time.Time // by guest ID: when this node first saw that all nodes know of the guest's removal
	peers          map[string]*peerSync

	offer atomic.Pointer[specs.Offer] // see Peers.SetOffer

	isStateEncrypted func() bool // see Peers.SetEncryptionCheck
}

// peerSync is what the syncer knows about one other node.
type peerSync struct {
	info     NodeInfo                              // its latest advertised info
	infoSeq  uint64                                // counts the updates of info
	versions map[string]records.GuestRecordVersion // its record versions at the last sync; replaced, never modified
	digests  bool                                  // it accepts brief messages
	kick     chan struct{}                         // capacity 1; requests a sync

	sharedDigest uint64 // of the records for which noteSharedKeys has last succeeded
}

// peer returns the state of a node. The caller must hold x.mu.
func (x *RecordSyncer) peer(node string) *peerSync {
	if x.peers[node] == nil {
		x.peers[node] = &peerSync{kick: make(chan struct{}, 1)}
	}
	return x.peers[node]
}

// NewRecordSyncer returns a syncer that is idle until Run starts the periodic syncs.
func NewRecordSyncer(db *store.DB, self *LocalNode, members *Members, monitor *PeerMonitor, detector Reachability, local Local,
	log *slog.Logger,
) *RecordSyncer {
	return &RecordSyncer{
		db: db, self: self, members: members, monitor: monitor, detector: detector, local: local, log: log,
		peers: map[string]*peerSync{}, tombstoneSince: map[string]time.Time{},
		isStateEncrypted: func() bool { return false },
	}
}

// PeerInfo returns what a node last advertised about itself, and how many such updates have
// arrived. The count is 0 if nothing has arrived yet.
func (x *RecordSyncer) PeerInfo(node string) (info NodeInfo, sequence uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.peer(node).info, x.peer(node).infoSeq
}

// InfoOf is like PeerInfo, but also accepts this node's name.
func (x *RecordSyncer) InfoOf(node string) (info NodeInfo, sequence uint64) {
	if node == x.members.self {
		return x.local.Info(), 1
	}
	return x.PeerInfo(node)
}

// TriggerSync requests a sync with every node in the background. It never blocks.
func (x *RecordSyncer) TriggerSync() {
	for _, node := range x.members.Peers() {
		x.TriggerSyncWith(node)
	}
}

// TriggerSyncWith is like TriggerSync for one node.
func (x *RecordSyncer) TriggerSyncWith(node string) {
	select {
	case x.kickOf(node) <- struct{}{}:
	default:
	}
}

func (x *RecordSyncer) kickOf(node string) chan struct{} {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.peer(node).kick
}

// Run syncs with each node periodically and whenever a sync is requested, until ctx is done.
func (x *RecordSyncer) Run(ctx context.Context) {
	task.ForEachOn(ctx, x.members.Changed, x.members.Peers, func(ctx context.Context, node string) {
		ticker := time.NewTicker(syncInterval)
		defer ticker.Stop()
		for kick := x.kickOf(node); ; {
			select {
			case <-ctx.Done():
				return
			case <-ticker.C:
			case <-kick:
			}
			if x.members.IsGrown() && !x.detector.IsReachable(node) {
				continue
			}
			if err := x.SyncWith(ctx, node); err != nil {
				x.log.Debug("cannot exchange records with another node", "node", node, "error", err)
			}
			wait.Sleep(ctx, minSyncGap*time.Duration(len(x.members.Peers()))) // the same total rate in a cluster of any size
		}
	})
}

// SyncWith synchronizes once with the named node and returns when each node has the other's records.
func (x *RecordSyncer) SyncWith(ctx context.Context, nodeName string) error {
	// Take and release the merge lock, to wait for a cluster join in progress. The join must delete
	// this node's old settings before a sync can send them to the new cluster.
	x.SuspendPeerRecordMerges()()
	isJoining := x.isJoining()
	x.mu.Lock()
	brief := x.peer(nodeName).digests && !isJoining
	x.mu.Unlock()
	for range maxRounds {
		if done, err := x.round(ctx, nodeName, brief); done || err != nil {
			return err
		}
		brief = false
	}
	return fmt.Errorf("the guest records of the nodes still differ after %d rounds", maxRounds)
}

// maxRounds limits the number of messages in one sync.
const maxRounds = 256

// round performs one step of a sync: it sends one message to a node and merges the answer. done
// is false if either node may still be missing records.
func (x *RecordSyncer) round(ctx context.Context, node string, brief bool) (done bool, err error) {
	ours, err := x.messageFor(node, brief)
	if err != nil {
		return false, err
	}
	conn, err := x.members.Dial(ctx, node, ConnPurposeRecordSync, "", wire.Options{ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second})
	if err != nil {
		return false, err
	}
	defer conn.Close()
	var theirs SyncMessage
	if err := transport.Call(conn, ours, &theirs); err != nil {
		return false, err
	}
	if err := x.members.admitMessage(node, &theirs); err != nil {
		return false, err
	}
	if err := x.members.mergeKeys(conn, node, theirs.Keys); err != nil {
		return false, err
	}
	if done, err = x.conclude(node, ours, theirs); err == nil {
		x.updatePeerAddr(theirs, conn)
	}
	return done, err
}

// conclude merges the answer to the message ours, and reports whether the sync is complete.
func (x *RecordSyncer) conclude(node string, ours, theirs SyncMessage) (done bool, _ error) {
	if err := x.MergeFromPeer(node, theirs); err != nil {
		return false, err
	}
	now, err := x.cache.load(x.db)
	if err != nil {
		return false, err
	}
	if ours.Brief {
		return theirs.Digest != 0 && (theirs.Digest == ours.Digest || theirs.Digest == now.digest), x.pruneTombstones()
	}
	return !theirs.More && !ours.hasUnsent(theirs.versions()), x.pruneTombstones()
}

// ServeSync answers a sync request from another node.
func (x *RecordSyncer) ServeSync(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	var theirs SyncMessage
	err := transport.ServeCall(conn, &theirs, func() (any, error) {
		if err := x.members.admitMessage(hello.Node, &theirs); err != nil {
			return nil, err
		}
		if err := x.members.mergeKeys(conn, hello.Node, theirs.Keys); err != nil {
			return nil, err
		}
		// Merge the caller's records before collecting the answer, so that the answer reflects the
		// changes of both nodes.
		if err := x.MergeFromPeer(hello.Node, theirs); err != nil {
			return nil, err
		}
		x.updatePeerAddr(theirs, conn)
		if err := x.members.setReachedAt(conn.LocalAddr()); err != nil {
			x.log.Warn("cannot store the address of this node", "error", err)
		}
		answer, err := x.messageFor(hello.Node, theirs.Brief)
		return answer, cmp.Or(err, checkNotShutOut(x.members.Identity(), conn, hello.Node)) // the answer may have a CA that excludes the caller
	})
	if err == nil {
		err = x.pruneTombstones()
	}
	if err != nil {
		x.log.Debug("cannot exchange records with another node", "node", hello.Node, "error", err)
	}
}

// updatePeerAddr stores another node's address, which may change with its configuration.
func (x *RecordSyncer) updatePeerAddr(theirs SyncMessage, conn *wire.Conn) {
	err := x.members.updateMemberAddr(theirs.State.Node, theirs.Node.Addr, conn.RemoteAddr())
	if err = errors.Join(err, x.members.updateMemberPaths(theirs.State.Node, theirs.Node.Paths)); err != nil {
		x.log.Warn("cannot store the address of another node", "node", theirs.State.Node, "error", err)
	}
}

// messageFor returns this node's state, with the records that the named node lacked at the last sync.
func (x *RecordSyncer) messageFor(node string, brief bool) (SyncMessage, error) {
	record, _ := x.members.MembershipAndTLSIdentity()
	info := x.local.Info()
	state, diverged := x.self.AdminState(), x.local.DivergedDisks()
	isJoining := x.isJoining() // before the records are loaded, which the end of a join changes
	all, err := x.cache.load(x.db)
	if err != nil {
		return SyncMessage{}, err
	}
	x.mu.Lock()
	peerVersions, peerProtocol := x.peer(node).versions, x.peer(node).info.Protocol
	x.mu.Unlock()
	k, err := all.delta(peerVersions, brief)
	if peerVersions == nil || !peerProtocol.KnowsEncryption() {
		all.omitIncomplete(&k)
	}
	k.Witnesses, k.Roster, k.Node, k.State, k.Diverged = record.Witnesses, record.Roster, info, state, diverged
	if k.Keys = &record.Keys; isJoining {
		k.Backups = nil
	} else {
		k.Digest = all.digest
	}
	return k, err
}

// HighestEpoch returns the highest epoch in any other node's record of a guest, as of the last sync.
// A node does not store the removal of a guest that it never knew.
func (x *RecordSyncer) HighestEpoch(uuid string) (epoch uint64) {
	nodes := x.members.Peers()
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, node := range nodes {
		epoch = max(epoch, x.peer(node).versions[uuid].Epoch)
	}
	return epoch
}
