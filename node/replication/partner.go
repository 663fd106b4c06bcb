package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/replication/mirror"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// partnerClient sends the owner's requests to the guest's partner. It keeps nothing between them, because the partner can change.
type partnerClient struct {
	guest *state.Guest
	host  *Service
}

// ReplicaNode returns the name of the node that the guest is replicated to, or "" if there is none.
// It can change while the guest runs, so every connection asks again.
func (s *partnerClient) ReplicaNode() string { return s.host.Peers.PartnerOf(s.guest.ID) }

// dial opens a connection to the guest's replica node.
func (s *partnerClient) dial(ctx context.Context, purpose string, opts wire.Options) (*wire.Conn, error) {
	return s.host.Peers.DialBulk(ctx, s.ReplicaNode(), purpose, s.guest.ID, opts)
}

// openStream asks the partner to open its replica for a replication stream on conn, and returns the
// answer. Canceling ctx aborts the request, but does not affect conn after openStream has returned.
// On error conn is closed.
func openStream(ctx context.Context, conn *wire.Conn, request records.OpenReplicaRequest) (answer records.OpenReplicaResponse, err error) {
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	err = transport.Call(conn, request, &answer)
	if !stop() || err != nil {
		conn.Close()
		return answer, errors.Join(err, ctx.Err())
	}
	return answer, nil
}

func replicaInfoFrom(answer records.OpenReplicaResponse) mirror.ReplicaInfo {
	return mirror.ReplicaInfo{Replica: answer.Replica, Ledger: answer.Ledger}
}

// syncRecords synchronizes the guest records with the partner. It fails if the partner does not support
// every field of the guest's spec, because such a partner must not get a replica.
func (s *partnerClient) syncRecords(ctx context.Context) error {
	if now := s.guest.State(); now.UnlistedTakeover() != nil { // the former owner needs it before its disks become the replica
		if err := s.guest.UpdateRecord(func(*records.Guest) {}); err != nil {
			return err
		}
	}
	if err := s.host.Peers.SyncWith(ctx, s.ReplicaNode()); err != nil {
		return err
	}
	return cmp.Or(s.host.Peers.Info(s.ReplicaNode()).CheckSupportsSpec(s.guest.Spec()), s.checkKnowsEncryption(ctx))
}

// checkKnowsEncryption keeps a first copy of encrypted disks from a partner that would put it anywhere.
func (s *partnerClient) checkKnowsEncryption(ctx context.Context) error {
	node, spec := s.ReplicaNode(), s.guest.Spec()
	info := s.host.Peers.Info(node)
	_, hasReplica := info.ReplicaPools[s.guest.ID]
	if hasReplica || info.Protocol.KnowsEncryption() {
		return nil
	}

	encrypted := s.encryptedDisks(ctx, spec)
	if len(encrypted) == 0 {
		return nil
	}
	return errors.New(pool.UnencryptedText(spec.Name, encrypted[0], "node "+node))
}

// encryptedDisks returns the disks of spec whose new copies must be on encrypted storage, because they are here. They may
// include pool.GuestFiles and pool.BootFiles.
func (s *partnerClient) encryptedDisks(ctx context.Context, spec specs.Spec) []string {
	if spec.Protection.AllowUnencrypted {
		return nil
	}
	return s.guest.EncryptedDisks(ctx, spec)
}

// firstContactWait is how long a new agent waits for its partner. Its lease may have come from the third vote.
const firstContactWait = time.Second

func (s *partnerClient) awaitFirstContact(ctx context.Context) {
	for until := time.Now().Add(firstContactWait); s.host.Peers.LastSeen(s.ReplicaNode()).IsZero() && time.Now().Before(until) && ctx.Err() == nil; {
		wait.Sleep(ctx, gatePollInterval)
	}
}

// waitBeforeRetry waits for delay. It returns true early if an unreachable partner becomes reachable.
func (s *partnerClient) waitBeforeRetry(ctx context.Context, delay time.Duration, unreachable bool) (reconnected bool) {
	ctx, cancel := context.WithTimeout(ctx, delay)
	defer cancel()
	for ctx.Err() == nil {
		reachable := s.host.Peers.IsReachable(s.ReplicaNode())
		if reachable && unreachable {
			return true
		}
		unreachable = !reachable
		wait.Sleep(ctx, minRetryDelay)
	}
	return false
}

// replicaPools returns the pool in which the partner is to create the replica of each disk that names one.
func (s *partnerClient) replicaPools() map[string]string { return s.replicaPoolsOf(s.guest.Spec()) }

func (s *partnerClient) replicaPoolsOf(spec specs.Spec) map[string]string {
	pools := map[string]string{}
	for _, d := range spec.LocalDisks() {
		if name := d.PoolForCopy(s.host.Pools.Of(s.guest.DiskFile(d).Path)); name != "" {
			pools[d.Name] = name
		}
	}
	return pools
}

// SendStoppedSpec gives the partner the spec and the boot files of a stopped guest. The replica stays in sync. It ends
// when the guest is started, because replication then sends the same.
func (s *partnerClient) SendStoppedSpec(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer task.Start(ctx, func(ctx context.Context) {
		_ = s.guest.Await(ctx, func(now *state.State) bool { return !now.IsStoppedAndIdle() })
		cancel()
	})()
	if err := s.syncRecords(ctx); err != nil {
		return err
	}
	return s.sendCurrentBootFiles(ctx)
}

// IsReplicaInDoubt reports whether the partner advertises no complete replica of the stopped guest. That may be old news.
func (s *partnerClient) IsReplicaInDoubt() bool {
	info := s.host.Peers.Info(s.ReplicaNode())
	point := info.Fallbacks[s.guest.ID]
	if point.Damage != "" {
		return true
	}
	isComplete := point.To == model.FallbackCheckpoint || point.To == model.FallbackDisks && !point.Unflushed
	return !isComplete && info.MissingPrerequisites[s.guest.ID] == "" && len(s.guest.Spec().LocalDisks()) > 0
}

// HasPartnerLostReplica asks the partner, and reports whether it answers that its replica is unusable.
func (s *partnerClient) HasPartnerLostReplica(ctx context.Context) bool {
	return errors.As(s.CheckReplicaWorks(ctx), new(*wire.RefusedError))
}

// CheckReplicaWorks asks the partner whether it could run the guest from its replica now. The cause of a
// local disk failure, such as a file server, may have hit the replica too.
func (s *partnerClient) CheckReplicaWorks(ctx context.Context) error {
	if !s.host.Peers.IsReachable(s.ReplicaNode()) {
		return fmt.Errorf("%s is unreachable", s.guest.DescribePartner())
	}
	err := s.callReplicaCheck(ctx, records.ReplicaCheckRequest{Epoch: s.guest.State().Epoch()})
	if err != nil && s.guest.Spec().HasSharedDisks() {
		return fmt.Errorf("node %s cannot use its disks: %w", s.ReplicaNode(), err)
	}
	if err != nil {
		return fmt.Errorf("its replica on node %s is not usable: %w", s.ReplicaNode(), err)
	}
	return nil
}

// awaitCleanReplica waits until the partner has marked its replica clean. If it took the guest over before that and
// lost power, it could not vouch for all writes, and this node would keep its disks as diverged. That is all that a
// failure here risks.
func (s *partnerClient) awaitCleanReplica(ctx context.Context) (ok bool) {
	err := s.callReplicaCheck(ctx, records.ReplicaCheckRequest{Epoch: s.guest.State().Epoch(), AwaitsClean: true})
	if err != nil {
		s.guest.Log.Info("the partner has not confirmed that its replica is marked clean", "reason", err)
	}
	return err == nil
}

func (s *partnerClient) callReplicaCheck(ctx context.Context, request records.ReplicaCheckRequest) error {
	_, err := s.askReplica(ctx, request)
	return err
}

func (s *partnerClient) askReplica(ctx context.Context, request records.ReplicaCheckRequest) (answer records.ReplicaCheckResponse, _ error) {
	timeout := replicaCheckTimeout + time.Second
	conn, err := s.dial(ctx, records.PurposeReplicaCheck, wire.Options{ReadTimeout: timeout, WriteTimeout: timeout})
	if err != nil {
		return answer, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	err = transport.Call(conn, request, &answer)
	return answer, err
}

// setReplicaDisks gives an in-sync replica exactly the disks in sizes. spec names their pools. copied may name one that
// CopyAddedDisk has copied.
func (s *partnerClient) setReplicaDisks(ctx context.Context, sizes []records.DiskSize, spec specs.Spec, copied string) error {
	ctx, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	now := s.guest.State()
	if err := s.syncRecords(ctx); err != nil {
		return err
	}
	conn, err := s.dial(ctx, records.PurposeDisks, wire.Options{})
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = openStream(ctx, conn, records.OpenReplicaRequest{
		Seat: now.Seat(), Epoch: now.Epoch(), Disks: sizes, Grow: true, InSync: true, Copied: copied,
		Spec: now.Record().Revision(), Pools: s.replicaPoolsOf(spec), Encrypted: s.encryptedDisks(ctx, spec),
	})
	return err
}

// GrowReplica asks the partner to enlarge the replica's disks to sizes.
func (s *partnerClient) GrowReplica(ctx context.Context, sizes []records.DiskSize) error {
	conn, err := s.dial(ctx, records.PurposeDisks, wire.Options{ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = openStream(ctx, conn, records.OpenReplicaRequest{
		Seat: s.guest.State().Seat(), Epoch: s.guest.State().Epoch(), Disks: localSizes(s.guest, sizes), Grow: true,
	})
	return err
}
