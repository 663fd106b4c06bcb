package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/ha/wire"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm/host"
)

// ConnPurposeRecordSync identifies the connections on which the nodes synchronize their guest and witness
// records.
const ConnPurposeRecordSync = "records"

// syncInterval is how often the nodes synchronize when nothing has changed.
const syncInterval = 15 * time.Second

// minSyncGap is the minimum pause between two syncs with the peer. It batches changes that come in
// bursts, as when a guest starts or stops, because each sync costs both hosts milliseconds.
const minSyncGap = 50 * time.Millisecond

// SyncMessage carries one node's guest records, settings and status to the other node. Applying
// messages is idempotent and independent of their order.
type SyncMessage struct {
	Guests    map[string]records.Guest              `msgpack:"guests"`
	Witnesses []Witness                             `msgpack:"witnesses"`
	Node      NodeInfo                              `msgpack:"node"`  // empty if sent by an earlier release
	State     NodeAdminState                        `msgpack:"state"` // the sender's maintenance and shutdown state; empty if sent by an earlier release
	Diverged  map[string][]records.DivergedDisks    `msgpack:"kept"`  // disk copies that the sender set aside after failovers, by guest
	Backups   map[string]records.BackupCatalogEntry `msgpack:"backups,omitempty"`
	Settings  map[string]records.Setting            `msgpack:"settings,omitempty"`
	// Versions lists the version of every guest record that the sender has. Guests then holds only
	// the records that the receiver lacks. An earlier release omits Versions and sends all records
	// in Guests.
	Versions map[string]records.GuestRecordVersion `msgpack:"versions,omitempty"`
	// More is set if the receiver is missing more records than fit into one message.
	More bool `msgpack:"more,omitempty"`
	// Roster is nil if the cluster has never grown.
	Roster *records.Roster `msgpack:"roster,omitempty"`
	// Digest summarizes the sender's records, settings and backup records. Only a grown cluster uses it.
	Digest uint64 `msgpack:"digest,omitempty"`
	// Brief is set if Versions, Settings and Backups are left out, in the expectation that the digests
	// match once Guests is merged. If they do not, a complete message follows.
	Brief bool `msgpack:"brief,omitempty"`
}

// NodeInfo is what a node advertises about itself. Older agents advertise nothing, in which case
// Memory is 0.
type NodeInfo struct {
	CPUs                int                   `msgpack:"cpus"`
	Memory              int64                 `msgpack:"memory"`          // bytes available to guests
	TmpfsBytes          int64                 `msgpack:"files,omitempty"` // size of the tmpfs that holds guest memory
	Maintenance         bool                  `msgpack:"maintenance"`
	Addr                string                `msgpack:"addr,omitempty"`      // address at which the peer can reach the node
	FreeDiskBytes       int64                 `msgpack:"room,omitempty"`      // free, unreserved bytes for guest disks
	OvercommittedBytes  int64                 `msgpack:"short,omitempty"`     // bytes by which the disk space reserved for incoming guests exceeds the free space
	GrowsReplicas       bool                  `msgpack:"grows,omitempty"`     // the node can enlarge a replica's disks
	HasLedgers          bool                  `msgpack:"ledgers,omitempty"`   // the node keeps resync metadata (package ledger) for each replica
	FinalizesMigrations bool                  `msgpack:"moves,omitempty"`     // the node restores a guest's configured protection level after a migration
	StoresSnapshots     bool                  `msgpack:"snapshots,omitempty"` // the node stores copies of the peer's snapshots
	BuffersOutput       bool                  `msgpack:"holds,omitempty"`     // the node supports the output buffering of protection level ft
	SupportsS3Options   bool                  `msgpack:"buckets,omitempty"`   // the node supports session tokens and custom CAs for S3 backup targets
	ListsGuestsLocally  bool                  `msgpack:"lists,omitempty"`     // when the peer asks for the node's guest list, the node answers without calling the peer back
	SpecFields          []string              `msgpack:"words,omitempty"`     // names of the recently added guest spec fields that the node supports; see vm.SpecFieldsSinceRelease
	QEMU                host.QEMUCapabilities `msgpack:"qemu,omitempty"`      // what the node's QEMU offers to guests
	Alarm               string                `msgpack:"alarm"`               // text of an active alarm that blocks automatic migration to the node
	Running             []string              `msgpack:"running"`             // UUIDs of the guests running on the node
	// Paths lists all of the node's addresses if it has several. Addr is then the first of them.
	Paths []transport.Path `msgpack:"paths,omitempty"`
	// Uplinks holds the state of each of the node's bridges whose uplink is down, or has been lately.
	// It is meaningful only if WatchesUplinks is set.
	Uplinks        scheduler.Uplinks `msgpack:"uplinks,omitempty"`
	WatchesUplinks bool              `msgpack:"watches_uplinks,omitempty"`
	// Pools lists the node's storage pools. It is empty for an older agent. ReplicaPools has an entry
	// for each guest of which the node has a replica, by UUID. The entry gives the pool of each disk that
	// is not at its default path.
	Pools        pool.Statuses                `msgpack:"pools,omitempty"`
	ReplicaPools map[string]map[string]string `msgpack:"replica_pools,omitempty"`
	// ChecksReplicas is set if the node serves records.PurposeReplicaCheck.
	ChecksReplicas bool `msgpack:"checks_replicas,omitempty"`
	// KeepsWrites is set if the node never resumes a round of a migration in a failover, and deletes the disks of
	// a guest that it has owned only if the guest's record has a records.Takeover with all their writes.
	KeepsWrites bool `msgpack:"keeps_writes,omitempty"`
	// AnswersProbes is set if the node knows of fast failover, and a KernelProber does not disturb its agent.
	AnswersProbes bool `msgpack:"answers_probes,omitempty"`
	// Standbys holds, for each guest of which the node has a replica, the state of the QEMU process
	// that waits to resume the guest. The key is the guest's UUID.
	Standbys map[string]records.StandbyStatus `msgpack:"standbys,omitempty"`
	// MissingPrerequisites says, for each guest of which the node has a replica, what the node is missing to run
	// the guest, such as a bridge. The key is the guest's UUID.
	MissingPrerequisites map[string]string `msgpack:"lacks,omitempty"`
	// UplinkedBridges lists the node's bridges that have an uplink, that is, that connect more than just
	// guests. Such a bridge has a port that is not a tap device, or the host has an address on it.
	UplinkedBridges []string `msgpack:"leading,omitempty"`
	// Fallbacks holds, for each of the node's out-of-sync replicas, the older guest state from
	// which a manual failover could start. The key is the guest's UUID.
	Fallbacks map[string]records.ReplicaRecoveryPoint `msgpack:"fallbacks,omitempty"`

	Version     string       `msgpack:"version,omitempty"`
	QEMUVersion string       `msgpack:"qemu_version,omitempty"`
	Console     *ConsoleInfo `msgpack:"console,omitempty"`

	// ConfigGeneration is the Gen of the pair's ha.ClusterConfig on the node, or 0 if it is unknown.
	ConfigGeneration uint64 `msgpack:"config_generation,omitempty"`

	// Seats is set if the node can be a member of a grown cluster. GrowBlocker says why its pair cannot grow.
	Seats       bool   `msgpack:"seats,omitempty"`
	GrowBlocker string `msgpack:"grow_blocker,omitempty"`
	// The remaining fields are set only in a grown cluster.
	Bridges []string          `msgpack:"bridges,omitempty"`
	Labels  map[string]string `msgpack:"labels,omitempty"`
	Load    float64           `msgpack:"load,omitempty"`  // the busy fraction of the CPUs
	Seeds   []string          `msgpack:"seeds,omitempty"` // UUIDs of the guests whose disks are being copied ahead to the node
	// EndedSeats counts the node's lease records of former seats and of removed guests. Votes counts the
	// records that it holds as a third vote.
	EndedSeats int `msgpack:"ended_seats,omitempty"`
	Votes      int `msgpack:"votes,omitempty"`
}

// ConsoleInfo describes a node's web console and its certificate.
type ConsoleInfo struct {
	URL     string    `msgpack:"url"`
	Expires time.Time `msgpack:"expires"`
	KeyPin  string    `msgpack:"key_pin"`
}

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
	tombstoneSince map[string]time.Time // by guest ID: when this node first saw that both nodes know of the guest's removal
	peers          map[string]*peerSync
}

// peerSync is what the syncer knows about one other node.
type peerSync struct {
	info     NodeInfo                              // its latest advertised info
	infoSeq  uint64                                // counts the updates of info
	versions map[string]records.GuestRecordVersion // its record versions at the last sync; replaced, never modified
	digests  bool                                  // it accepts brief messages
	kick     chan struct{}                         // capacity 1; requests a sync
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

// SuspendPeerRecordMerges keeps this node from merging the peer's records until release is called.
func (x *RecordSyncer) SuspendPeerRecordMerges() (release func()) {
	x.mergeMu.Lock()
	return x.mergeMu.Unlock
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
				x.log.Debug("cannot exchange the list of guests with a peer", "node", node, "error", err)
			}
			task.Sleep(ctx, minSyncGap*time.Duration(len(x.members.Peers()))) // the same total rate in a cluster of any size
		}
	})
}

// SyncWith synchronizes once with the named node and returns when each node has the other's records.
func (x *RecordSyncer) SyncWith(ctx context.Context, nodeName string) error {
	// Take and release the merge lock, to wait for a cluster join in progress. The join must delete
	// this node's old settings before a sync can send them to the new peer.
	x.SuspendPeerRecordMerges()()
	x.mu.Lock()
	brief := x.peer(nodeName).digests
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

// round performs one step of a sync: it sends one message to the peer and merges the answer. done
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

// ServeSync answers a sync request from the peer.
func (x *RecordSyncer) ServeSync(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	var theirs SyncMessage
	err := transport.ServeCall(conn, &theirs, func() (any, error) {
		// Merge the peer's records before collecting the answer, so that the answer reflects the
		// changes of both nodes.
		if err := x.MergeFromPeer(hello.Node, theirs); err != nil {
			return nil, err
		}
		x.updatePeerAddr(theirs, conn)
		return x.messageFor(hello.Node, theirs.Brief)
	})
	if err == nil {
		err = x.pruneTombstones()
	}
	if err != nil {
		x.log.Debug("cannot exchange the list of guests with the peer", "error", err)
	}
}

// updatePeerAddr stores the peer's address, which may change with its configuration.
func (x *RecordSyncer) updatePeerAddr(theirs SyncMessage, conn *wire.Conn) {
	err := x.members.UpdateMemberAddr(theirs.State.Node, theirs.Node.Addr, conn.RemoteAddr())
	if err = errors.Join(err, x.members.updateMemberPaths(theirs.State.Node, theirs.Node.Paths)); err != nil {
		x.log.Warn("cannot store the peer's address", "error", err)
	}
}

// messageFor returns this node's state, with the records that the named node lacked at the last sync.
func (x *RecordSyncer) messageFor(node string, brief bool) (SyncMessage, error) {
	record, _ := x.members.MembershipAndTLSIdentity()
	info := x.local.Info()
	state, diverged := x.self.AdminState(), x.local.DivergedDisks()
	all, err := x.cache.load(x.db)
	if err != nil {
		return SyncMessage{}, err
	}
	x.mu.Lock()
	peerVersions := x.peer(node).versions
	x.mu.Unlock()
	k, err := all.delta(peerVersions, brief)
	k.Witnesses, k.Roster, k.Node, k.State, k.Diverged = record.Witnesses, record.Roster, info, state, diverged
	if record.Roster.IsActive() {
		k.Digest = all.digest
	}
	return k, err
}

// MergeFromPeer stores the records in a message from the peer that are newer than this node's.
func (x *RecordSyncer) MergeFromPeer(node string, theirs SyncMessage) error {
	x.mergeMu.Lock()
	defer x.mergeMu.Unlock()
	if x.members.Identity() == nil {
		return errors.New("this node has left the cluster")
	}
	if err := x.members.AddWitnesses(theirs.Witnesses); err != nil {
		return err
	}
	if theirs.Roster.NewerThan(x.members.Roster()) {
		if err := x.local.AdoptRoster(theirs.Roster); err != nil {
			return err
		}
	}
	if _, ok := x.members.Member(node); ok && node == theirs.State.Node {
		x.monitor.SetAdminState(theirs.State)
		x.monitor.SetDivergedDisks(node, theirs.Diverged)
	}
	updated, err := x.storeNewer(node, theirs)
	if err != nil {
		return err
	}
	for id, record := range updated {
		x.local.MergeGuestRecord(id, record)
	}
	ours, err := x.cache.load(x.db)
	if err != nil {
		return err
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	peer := x.peer(node)
	switch {
	case theirs.Digest == ours.digest:
		peer.versions = ours.versions
	case !theirs.Brief:
		peer.versions = theirs.versions()
	}
	peer.info, peer.digests, peer.infoSeq = theirs.Node, theirs.Digest != 0, peer.infoSeq+1
	return nil
}

// storeNewer stores the newer records of a message in one transaction, and returns the guest records among them.
func (x *RecordSyncer) storeNewer(node string, theirs SyncMessage) (guests map[string]records.Guest, err error) {
	err = x.db.UpdateIfChanged(func(tx *store.Tx) (err error) {
		guests, err = mergeTable(tx, records.Guests, theirs.Guests, func(received, stored records.Guest, isKnown bool) (records.Guest, bool) {
			return withDroppedSettings(received, stored, node, theirs.Node), isKnown || !received.Removed
		})
		if err == nil {
			_, err = mergeTable(tx, records.SharedSettings, theirs.Settings, nil)
		}
		if err == nil {
			_, err = mergeTable(tx, records.Backups, theirs.Backups, nil)
		}
		return err
	})
	return guests, err
}

// mergeTable stores the received records that are new or newer, and returns them. If adjust is not nil, it may
// amend or reject each of them first.
func mergeTable[T interface{ NewerThan(T) bool }](tx *store.Tx, table store.Table[T], received map[string]T,
	adjust func(received, stored T, isKnown bool) (_ T, accept bool),
) (map[string]T, error) {
	merged := map[string]T{}
	for key, record := range received {
		row, err := table.Get(tx, key)
		isKnown := err == nil
		accept := !isKnown || record.NewerThan(row.Value)
		if accept && adjust != nil {
			record, accept = adjust(record, row.Value, isKnown)
		}
		if !accept {
			continue
		}
		if _, err := table.Put(tx, key, record); err != nil {
			return nil, err
		}
		merged[key] = record
	}
	return merged, nil
}

// tombstoneTTL is how long the record of a removed guest is retained after both nodes know of the
// removal. Without that record, a sync that began before the removal could bring the guest back.
const tombstoneTTL = 10 * time.Minute

// pruneTombstones deletes the records of removed guests. Each is deleted tombstoneTTL after the
// other nodes' messages first showed that all of them know of the removal.
func (x *RecordSyncer) pruneTombstones() error {
	ours, err := x.cache.load(x.db)
	if err != nil {
		return err
	}
	nodes := x.members.Peers()
	x.mu.Lock()
	defer x.mu.Unlock()
	var expired []string
	for id, record := range ours.versions {
		isUnaware := func(node string) bool {
			other, known := x.peer(node).versions[id]
			return x.peer(node).versions == nil || known && !other.Removed
		}
		if !record.Removed || slices.ContainsFunc(nodes, isUnaware) {
			delete(x.tombstoneSince, id) // the guest may have been recreated
			continue
		}
		since, seen := x.tombstoneSince[id]
		switch {
		case !seen:
			x.tombstoneSince[id] = time.Now()
		case time.Since(since) > tombstoneTTL:
			expired = append(expired, id)
			delete(x.tombstoneSince, id)
		}
	}
	if len(expired) == 0 {
		return nil
	}
	return x.db.Update(func(tx *store.Tx) error {
		for _, id := range expired {
			if err := records.Guests.DeleteIfExists(tx, id); err != nil {
				return err
			}
		}
		return nil
	})
}
