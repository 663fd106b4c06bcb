package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/store"
)

// withSettledKeys returns the record with all that follows for its keyring and its credentials, and the resulting identity. Every record
// passes through it before it is stored, so no crash can separate a removal from its revocation, or a new CA from the node's certificate.
func (r MembershipRecord) withSettledKeys(self string) (MembershipRecord, *transport.TLSIdentity, error) {
	id, err := transport.ParseTLSIdentity(r.Identity)
	if err != nil {
		return r, nil, err
	}
	if r.Keys.Authority.Cert == nil {
		r.Keys.Authority = keyring.Authority{Cert: id.CACert, Key: id.CAKey}
	}
	if !bytes.Equal(r.Keys.Authority.Cert, id.CACert) {
		if r.Identity, err = id.UnderAuthority(r.Keys.Authority); err == nil {
			id, err = transport.ParseTLSIdentity(r.Identity)
		}
		if err != nil {
			return r, nil, fmt.Errorf("adopt the cluster's new CA: %w", err)
		}
	}
	own := id.OwnPin()
	r.Keys = r.Keys.Merge(keyring.Keyring{Pins: r.pinsOfMembership(self), Rotation: own.Rotation})
	own.Confirmed = r.Keys.Digest()
	r.Keys.Pins = r.Keys.Pins.With(self, own)
	id.Pins, id.CAGeneration, id.IsCAExposed = r.Keys.Pins, r.Keys.Authority.Generation, r.Keys.NeedsNewAuthority()
	return r, id, nil
}

// pinsOfMembership lists every member without a key, and bars the hosts that were removed or replaced.
func (r MembershipRecord) pinsOfMembership(self string) keyring.Pins {
	pins := keyring.Pins{}
	for _, member := range r.Members {
		if pins[member.Name] = (keyring.Pin{Installation: member.Installation}); member.Installation > r.Joins { // see ShutOutPeer
			pins[member.Name] = keyring.Pin{Barred: member.Installation}
		}
	}
	if r.Roster == nil {
		return pins
	}
	for node, installation := range r.Roster.Installations {
		if known := r.Keys.Pins[node]; known.Installation < installation && !known.IsRevoked() { // this node has missed the removal
			pins = pins.Barring(node, known.Installation)
		}
	}
	for _, node := range r.Roster.Expelled {
		// etcd may need the vote of a member to remove it.
		isVoting := r.Roster.IsActive() && slices.ContainsFunc(r.Roster.Etcd, func(m records.EtcdMember) bool { return m.Node == node })
		if known := r.Keys.Pins[node]; node != self && !isVoting && !known.IsRevoked() && known.Installation <= r.Joins {
			pins = pins.Barring(node, r.Joins)
		}
	}
	return pins
}

// Keyring returns this node's keyring, which the caller must not modify.
func (m *Members) Keyring() keyring.Keyring {
	record, _ := m.MembershipAndTLSIdentity()
	return record.Keys
}

// changeKeys calls change with m.mu held, and stores the result if it differs.
func (m *Members) changeKeys(change func(*keyring.Keyring) error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity == nil {
		return transport.ErrNoCluster
	}
	record := m.record
	if err := change(&record.Keys); err != nil || reflect.DeepEqual(record.Keys, m.record.Keys) {
		return err
	}
	return m.save(record)
}

// Revoke shuts out the present host of a node, and closes its connections.
func (m *Members) Revoke(node string) error {
	return m.changeKeys(func(k *keyring.Keyring) error {
		if !k.Pins[node].IsRevoked() {
			k.Pins = k.Pins.Barring(node, max(m.record.Joins, k.Pins[node].Installation))
		}
		return nil
	})
}

// RequestRotation is the commit point of a rotation. A request that has had no effect yet covers this one.
func (m *Members) RequestRotation() error {
	return m.changeKeys(func(k *keyring.Keyring) error { k.Rotation = max(k.Rotation, k.Authority.Rotation+1); return nil })
}

// ReplaceAuthority makes a new CA, if one is due and no member depends on the present one.
func (m *Members) ReplaceAuthority() error {
	return m.changeKeys(func(k *keyring.Keyring) error {
		if !k.NeedsNewAuthority() || !k.Pins.IsComplete() {
			return nil
		}
		next, err := m.identity.NextAuthority()
		*k = k.WithAuthority(next)
		return err
	})
}

// mergeKeys stores what a node has sent on conn.
func (m *Members) mergeKeys(conn *wire.Conn, node string, theirs *keyring.Keyring) error {
	return m.changeKeys(func(k *keyring.Keyring) error {
		if err := checkNotShutOut(m.identity, conn, node); err != nil {
			return err
		}
		if theirs != nil {
			*k = k.Merge(*theirs)
		}
		return nil
	})
}

// checkNotShutOut verifies the other end again, which may have been revoked since the handshake. It may also have rotated its key.
func checkNotShutOut(id *transport.TLSIdentity, conn *wire.Conn, node string) error {
	if id == nil {
		return transport.ErrNoCluster
	}
	err := id.VerifyNode(conn.PeerCertificates(), node)
	if former, ok := errors.AsType[*transport.FormerKeyError](err); ok && former.IsSameHost {
		return nil
	}
	return err
}

// voidTokens ends all join tokens. They stay known, so that a node that still has them cannot pass them on again.
func voidTokens(tx *store.Tx) error {
	rows, err := tokenTable.List(tx, "")
	for _, row := range rows {
		if row.Value.IsVoid = true; err == nil {
			_, err = tokenTable.Put(tx, row.Key, row.Value)
		}
	}
	return err
}

const pinsTimeout = 3 * time.Second

// ErrOtherPins means that a witness admits other keys than this node does. It may also be a moment ahead of this node.
var ErrOtherPins = errors.New("it has pinned other keys")

// SendPins passes the pins to a witness, and stores its confirmation. Nothing is learnt from a witness.
func (m *Members) SendPins(ctx context.Context, witnessID string) error {
	record, id := m.MembershipAndTLSIdentity()
	if id == nil {
		return transport.ErrNoCluster
	}
	conn, err := m.DialThirdVote(ctx, witnessID, transport.PurposePins, "")
	if err != nil {
		return err
	}
	defer conn.Close()
	conn.CloseWhenDone(ctx)
	conn.SetTimeouts(pinsTimeout, pinsTimeout)
	var stored transport.Trust
	if err := transport.Call(conn, id.Trust(), &stored); err != nil {
		return err
	}
	if !keyring.AdmitSameKeys(id.Pins, stored.Pins) || !bytes.Equal(id.CACert, stored.CACert) {
		return ErrOtherPins
	}
	return m.setReceipt(witnessID, WitnessReceipt{record.Keys.WitnessDigest(), record.Keys.Authority.Rotation, id.Pins.IsComplete()})
}

func (m *Members) setReceipt(witnessID string, receipt WitnessReceipt) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	record := m.record
	if m.identity == nil || record.Receipts[witnessID] == receipt {
		return nil
	}
	record.Receipts = map[string]WitnessReceipt{}
	maps.Copy(record.Receipts, m.record.Receipts)
	record.Receipts[witnessID] = receipt
	return m.save(record)
}
