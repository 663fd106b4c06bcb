package records

import (
	"errors"
	"slices"

	"vmctl/store"
	"vmctl/vm/specs"
)

// All nodes store a guest's record. This file keeps its secrets off the unencrypted drives of those that have no part in the guest.

// HasCurrentSecrets reports whether this copy of the record has the secrets that its writer has given it.
func (r Guest) HasCurrentSecrets() bool { return !r.LacksSecrets && !r.AwaitsSecrets }

// ToStore returns the copy of a received record that replaces stored, which is nil for an unknown guest. isSafe says that this
// host encrypts its state directory, or has the guest's disks anyway.
func (r Guest) ToStore(stored *Guest, isSafe bool) Guest {
	var known Guest
	if stored != nil {
		known = *stored
	}
	hasEarlierSecrets := stored != nil && !known.LacksSecrets
	r.IsFromEncrypted = r.IsFromEncrypted || known.IsFromEncrypted
	mayStore := isSafe || known.AwaitsSecrets || !r.IsFromEncrypted || r.OwnProtection().AllowUnencrypted

	if r.HasCurrentSecrets() {
		isNews := slices.ContainsFunc(r.secrets(), func(secret string) bool { return !slices.Contains(known.secrets(), secret) })
		if mayStore || !isNews {
			return r
		}
	}

	if mayStore && hasEarlierSecrets { // a failover may come before a complete copy does
		r = r.WithSecretsOf(known)
	} else {
		r = r.withoutSecrets()
	}
	r.AwaitsSecrets = mayStore
	return r
}

func (r Guest) withoutSecrets() Guest {
	r = r.withEachSpec(specs.Spec.WithoutSecrets, specs.Spec.WithoutSecrets)
	r.LacksSecrets = true
	return r
}

// MayWithholdSecrets reports whether this copy has secrets that an unencrypted host would not store if they arrived now.
func (r Guest) MayWithholdSecrets() bool {
	return r.HasCurrentSecrets() && !r.OwnProtection().AllowUnencrypted && len(r.secrets()) > 0
}

// WithholdSecrets replaces the secrets in the stored copy of a record with placeholders. It does nothing, and returns nil, if
// that copy is no longer judged, or if this node has the guest's disks.
func WithholdSecrets(db *store.DB, uuid string, judged Guest) (withheld *Guest, _ error) {
	err := db.UpdateIfChanged(func(tx *store.Tx) error {
		row, err := Guests.Get(tx, uuid)
		if err != nil {
			return err
		}
		local, _ := LocalStates.Get(tx, uuid) // most nodes have none
		if VersionOf(row.Value) != VersionOf(judged) || local.Value.HasDisks() {
			return nil
		}

		withheld = new(row.Value.withoutSecrets())
		withheld.IsFromEncrypted = true
		_, err = Guests.Put(tx, uuid, *withheld)
		return err
	})
	return withheld, err
}

// AwaitSecrets makes the next sync fetch the secrets of a guest, if this node lacks them. It reports whether it does.
func AwaitSecrets(db *store.DB, uuid string) (lacks bool, _ error) {
	err := db.UpdateIfChanged(func(tx *store.Tx) error {
		row, err := Guests.Get(tx, uuid)
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		lacks = row.Value.LacksSecrets
		if err != nil || !lacks || row.Value.AwaitsSecrets {
			return err
		}

		row.Value.AwaitsSecrets = true
		_, err = Guests.Put(tx, uuid, row.Value)
		return err
	})
	return lacks, err
}

func (r Guest) secrets() (list []string) {
	collect := func(spec specs.Spec) specs.Spec {
		secrets := spec.Secrets()
		list = append(list, secrets[:]...)
		return spec
	}
	r.withEachSpec(collect, collect)
	return slices.DeleteFunc(list, func(secret string) bool { return secret == "" })
}

// WithSecretsOf completes r with the secrets of an earlier record.
func (r Guest) WithSecretsOf(known Guest) Guest {
	r.LacksSecrets = false
	next := known.Pending.AppliedTo(known.Spec)
	return r.withEachSpec(
		func(spec specs.Spec) specs.Spec { return spec.WithSecrets(known.Spec.Secrets()) },
		func(spec specs.Spec) specs.Spec { return spec.WithSecrets(next.Secrets()) },
	)
}

// withEachSpec returns a copy of r in which the spec, and the values of all pending changes, have passed a function.
func (r Guest) withEachSpec(ofSpec, ofPending func(specs.Spec) specs.Spec) Guest {
	change := func(pending *specs.Pending) *specs.Pending {
		if pending == nil {
			return nil
		}
		changed := *pending
		changed.Values = ofPending(pending.Values)
		return &changed
	}

	r.Spec = ofSpec(r.Spec)
	r.Pending = change(r.Pending)
	r.Operations = slices.Clone(r.Operations)
	for i, op := range r.Operations {
		r.Operations[i].Pending = change(op.Pending)
	}
	return r
}
