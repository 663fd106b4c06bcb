package membership

import (
	"context"
	"encoding/hex"
	"errors"
	"strings"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/node/transport/lineage"
)

func (r *Reporter) keys(ctx context.Context) api.ClusterKeys {
	record, _ := r.Peers.Members.MembershipAndTLSIdentity()
	witness, _ := currentWitness(ctx, r.Peers.Members, r.core)
	return describeKeys(record, witness, r.witnessError(witness))
}

// pinsAttempt is the result of sending a witness the pins with a digest.
type pinsAttempt struct {
	digest string
	err    error
}

// witnessError returns the result of the last attempt to send the present pins to a witness.
func (r *Reporter) witnessError(witness string) error {
	stored, _ := r.witnessErrors.Load(witness)
	if last, ok := stored.(pinsAttempt); ok && last.digest == r.Peers.Members.Keyring().WitnessDigest() {
		return last.err
	}
	return nil
}

func fingerprint(der []byte) string { return hex.EncodeToString(transport.CertFingerprint(der)) }

const reasonUnconfirmed = "has not confirmed yet, and follows as soon as it reaches a member"

// describeKeys takes the ID of the witness, or "".
func describeKeys(record cluster.MembershipRecord, witness string, witnessErr error) api.ClusterKeys {
	keys := record.Keys
	out := api.ClusterKeys{CA: fingerprint(keys.Authority.Cert), Rotation: keys.Rotation, Unpinned: unpinned(record, witness)}
	add := func(name, reason string) {
		out.Pending = append(out.Pending, api.KeyHoldup{Name: name, Reason: reason})
	}
	for _, node := range keys.Unconfirmed() {
		if keys.Pins[node].Key == "" {
			add("node "+node, "has no pinned key yet, so a revoked host can pose as it: start or revoke it")
		} else {
			add("node "+node, reasonUnconfirmed)
		}
	}
	if record.Roster != nil {
		for _, node := range record.Roster.Expelled {
			if !keys.Pins[node].IsRevoked() {
				add("node "+node, "keeps its key until etcd has removed its member")
			}
		}
	}
	switch name := witnessName(record, witness); {
	case witness == "":
	case errors.Is(witnessErr, cluster.ErrOtherPins) || isKeyRefused(witnessErr):
		add(name, "has other pins than this node: if that lasts, run `vmctl witness token --cluster "+record.Identity.Cluster+"` there")
	case keys.Digest() == "" || record.Receipts[witness].Digest == keys.WitnessDigest():
	default:
		add(name, reasonUnconfirmed)
	}
	switch {
	case !keys.NeedsNewAuthority():
	case len(out.Unpinned) > 0:
		add("the CA", "is replaced once these pin the keys: "+strings.Join(out.Unpinned, ", "))
	case record.Roster.IsActive():
		add("the CA", "is replaced as soon as etcd answers")
	default:
		add("the CA", "is about to be replaced")
	}
	return out
}

func isKeyRefused(err error) bool {
	refused, ok := errors.AsType[*wire.RefusedError](err)
	return ok && (lineage.Standing(refused.Code).IsFinal() || strings.HasSuffix(refused.Message, transport.ErrUntrusted.Error()))
}

func witnessName(record cluster.MembershipRecord, id string) string {
	w, _ := record.Witness(ha.NodeID(id))
	return "witness " + w.Name
}

// unpinned names those that may depend on the present CA.
func unpinned(record cluster.MembershipRecord, witness string) []string {
	receipt := record.Receipts[witness]
	return voterNames(record, keyring.Pin.NeedsCA, witness, receipt.Digest == "" || !receipt.IsComplete && record.Keys.Pins.IsComplete())
}

// farBehind names those that another rotation would lock out.
func farBehind(record cluster.MembershipRecord, witness string) []string {
	isBehind := func(rotation uint64) bool {
		return rotation+keyring.MaxMissedRotations <= record.Keys.Authority.Rotation
	}
	return voterNames(record, func(pin keyring.Pin) bool { return isBehind(pin.Rotation) }, witness, isBehind(record.Receipts[witness].Rotation))
}

func voterNames(record cluster.MembershipRecord, matches func(keyring.Pin) bool, witness string, withWitness bool) (names []string) {
	for _, node := range record.Keys.Pins.Live().Names(matches) {
		names = append(names, "node "+node)
	}
	if witness != "" && withWitness {
		names = append(names, witnessName(record, witness))
	}
	return names
}
