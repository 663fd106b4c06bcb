package replication

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"

	"vmctl/node/model"
	"vmctl/node/pool"
	"vmctl/node/records"
)

// checkStaysEncrypted refuses to create on unencrypted storage a replica that this node had on encrypted storage, before its drive
// or its host was replaced. The owner checks the moves between nodes.
func (s *Secondary) checkStaysEncrypted(ctx context.Context, request records.OpenReplicaRequest) error {
	why := s.whyNotEncrypted(ctx, request)
	if why == "" {
		s.host.refusedUnencrypted.Delete(s.guest.ID)
		return nil
	}

	s.host.refusedUnencrypted.Store(s.guest.ID, request)
	return refuse(model.Conflict, "%s", why)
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

	encrypted, err := records.DisksEncryptedOn(s.host.DB, s.guest.ID, func(node string) bool { return node == s.guest.NodeName() })
	if err != nil {
		return "it is not known whether the replica was encrypted: " + err.Error()
	}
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
		if !errors.Is(err, os.ErrNotExist) || !slices.Contains(encrypted, d.Name) {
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
	return ""
}
