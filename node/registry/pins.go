package registry

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/store/durable"
)

func (r *Registry) pinsPath() string { return filepath.Join(r.Dir, "pins") }

// writePins passes the pins to the local member, which reads them at each handshake. Each start of the member writes them anew.
func (r *Registry) writePins(pins keyring.Pins) error {
	data, err := msgpack.Marshal(pins)
	if err != nil {
		return err
	}
	return durable.FileSystem{}.WriteFile(r.pinsPath(), data)
}

// CheckPinned returns an error unless a chain begins with the key of a member of the cluster.
func (c MemberConfig) CheckPinned(chain []*x509.Certificate) error {
	var pins keyring.Pins
	data, err := os.ReadFile(c.PinsFile)
	if err == nil {
		err = msgpack.Unmarshal(data, &pins)
	}
	if err != nil {
		return fmt.Errorf("read the pinned keys: %w", err)
	}
	if !pins.AdmitsKey(transport.PinOf(chain[0]).Key) {
		return errors.New("the key is not that of a member of the cluster")
	}
	return nil
}

// newCAWait is how long the restart after a revocation waits for the new CA, which needs a restart too.
const newCAWait = 2 * time.Second

// followKeys keeps a member's pins current, and reports whether it must restart. Only that makes it trust another CA, and closes the
// connections of a revoked host. The caller must hold r.memberMu.
func (r *Registry) followKeys(p *process) (needsRestart bool) {
	id := r.Cluster.Identity()
	if id == nil {
		return false
	}
	if !maps.Equal(p.pins, id.Pins) {
		if p.pins = id.Pins; r.writePins(id.Pins) != nil {
			return true
		}
	}
	if p.revokedAt.IsZero() && id.Pins.BarsMoreThan(p.identity.Pins) {
		p.revokedAt = time.Now()
	}
	return !bytes.Equal(p.identity.CACert, id.CACert) || !p.revokedAt.IsZero() && time.Since(p.revokedAt) > newCAWait
}

// FollowKeys makes the local member follow a change of the keys at once.
func (r *Registry) FollowKeys() { r.superviseMember() }

// HasFollowedKeys reports whether etcd works, and the local member needs no further restart.
func (r *Registry) HasFollowedKeys(ctx context.Context) bool {
	r.superviseMember()
	r.memberMu.Lock()
	isRestartDue := r.member != nil && !r.member.revokedAt.IsZero()
	r.memberMu.Unlock()
	if isRestartDue {
		return false
	}
	r.poll(ctx)
	problem, _ := r.Health()
	return problem == ""
}
