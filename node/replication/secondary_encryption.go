package replication

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/node/model"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// checkStaysEncrypted refuses to create on unencrypted storage the replica of a disk that the owner has on encrypted storage, or
// that this node had there before its drive or its host was replaced. The owner checks the moves between nodes.
func (s *Secondary) checkStaysEncrypted(ctx context.Context, request records.OpenReplicaRequest) error {
	why := s.whyNotEncrypted(ctx, request)
	if why == "" {
		s.host.refusedUnencrypted.Delete(s.guest.ID)
		return nil
	}

	s.host.refusedUnencrypted.Store(s.guest.ID, request)
	return refuse(model.Conflict, "%s", why)
}

// checkMayStoreFiles is like checkStaysEncrypted for the boot files, which arrive before the request for a replica.
func (s *Secondary) checkMayStoreFiles(ctx context.Context, sender string) error {
	request := records.OpenReplicaRequest{Encrypted: s.host.Peers.Info(sender).EncryptedFiles()}
	if s.whyNotEncrypted(ctx, request) == "" {
		return nil // a refusal of the disks still holds
	}
	return s.checkStaysEncrypted(ctx, request)
}

// reconcileWithSecrets is reconcile for a node whose record of the guest may lack the secrets. A failover boots from that record.
func (s *Secondary) reconcileWithSecrets(ctx context.Context, owner string, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	err := s.fetchSecrets(ctx, owner)
	if err != nil {
		return nil, err
	}

	replica, err := s.reconcile(ctx, request)
	if err != nil {
		return nil, err
	}
	return replica, s.fetchSecrets(ctx, owner) // new secrets may have arrived before this node had the disks
}

func (s *Secondary) fetchSecrets(ctx context.Context, owner string) error {
	lacks, err := records.AwaitSecrets(s.host.DB, s.guest.ID)
	if err != nil || !lacks {
		return err
	}

	s.host.Peers.TriggerSyncWith(owner)
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	err = s.guest.Await(ctx, func(now *state.State) bool { return !now.Record().LacksSecrets })
	if err != nil {
		return refuse(model.Conflict, "this node has not received the guest's whole spec yet")
	}
	return nil
}

// missingEncryption says why checkStaysEncrypted would refuse the request again that it has refused last, or returns "".
func (s *Secondary) missingEncryption() string {
	request, wasRefused := s.host.refusedUnencrypted.Load(s.guest.ID)
	if !wasRefused {
		return ""
	}
	return s.whyNotEncrypted(context.Background(), request.(records.OpenReplicaRequest))
}

func (s *Secondary) whyNotEncrypted(ctx context.Context, request records.OpenReplicaRequest) string {
	if s.guest.Spec().Protection.AllowUnencrypted {
		return ""
	}

	// The owner's record also covers the moments in which it cannot judge its storage.
	now := s.guest.State()
	owner := now.OwnerName()
	encrypted, err := records.DisksEncryptedOn(s.host.DB, s.guest.ID, func(node string) bool { return node == s.guest.NodeName() || node == owner })
	if err != nil {
		return "it is not known whether the replica was encrypted: " + err.Error()
	}
	encrypted = append(encrypted, request.Encrypted...)
	if len(encrypted) == 0 {
		return ""
	}

	pooled, err := s.imagesInPools(ctx, request)
	if err != nil {
		return "" // the creation fails for that reason
	}
	places := slices.Concat(pooled, s.guest.State().LocalState().FormerLocations)
	for _, d := range request.Disks {
		path := s.replicaDisk(d.Name)
		_, err := statImage(path)
		if !errors.Is(err, os.ErrNotExist) || !slices.Contains(encrypted, d.Name) || s.hasUnencryptedCopy(ctx, d.Name) {
			continue
		}

		if i := slices.IndexFunc(places, func(p records.RelocatedDisk) bool { return p.Name == d.Name }); i >= 0 {
			path = places[i].Path
		}
		if s.host.Pools.IsEncrypted(ctx, path) {
			continue
		}

		place := filepath.Dir(path)
		if name := s.host.Pools.Of(path); name != "" {
			place = "pool " + name
		}
		return pool.UnencryptedText(s.guest.Name(), d.Name, place+" of node "+s.guest.NodeName())
	}

	exposed := pool.ExposedFiles(encrypted, s.host.Pools.EncryptedFiles())
	if exposed != "" && !now.LocalState().HasDisks() {
		return pool.UnencryptedText(s.guest.Name(), exposed, "node "+s.guest.NodeName())
	}
	return ""
}

// hasUnencryptedCopy reports whether this node has a disk on unencrypted storage already, such as the image of a former owner.
func (s *Secondary) hasUnencryptedCopy(ctx context.Context, name string) bool {
	if !s.guest.State().LocalState().HasDisks() {
		return false
	}

	for _, d := range s.guest.Spec().LocalDisks() {
		if d.Name == name {
			path := s.guest.DiskFile(d).Path
			_, err := statImage(path)
			return err == nil && !s.host.Pools.IsEncrypted(ctx, path)
		}
	}
	return false
}
