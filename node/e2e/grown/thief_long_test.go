//go:build long

package grown

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/ha/wire"
	agent "vmctl/node/cluster"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/packaging/lab"
	"vmctl/store"
)

// loot holds the certificates that a copy of a host's state directory yields.
type loot struct {
	cluster string
	own     tls.Certificate
	forged  []tls.Certificate // with the CA's key
}

// steal reads the state directory of a host that is off.
func (c *cluster) steal(h *lab.Host) loot {
	c.t.Helper()
	data, err := os.ReadFile(filepath.Join(h.StateDir(), "vmctl.db"))
	c.must(err)
	path := filepath.Join(c.t.TempDir(), "vmctl.db")
	c.must(os.WriteFile(path, data, 0o600))
	db, err := store.Open(path, store.Options{Schema: records.Schema, Features: records.Features, Log: slog.New(slog.DiscardHandler)})
	c.must(err)
	defer db.Close()
	var row store.Row[agent.MembershipRecord]
	c.must(db.View(func(tx *store.Tx) (err error) {
		row, err = agent.MembershipTable.Get(tx, store.SingletonKey)
		return err
	}))
	id := row.Value.Identity
	own, authority := c.keyPair(id.Cert, id.Key), c.keyPair(id.CACert, id.CAKey)
	l := loot{cluster: id.Cluster, own: own, forged: []tls.Certificate{authority}}
	if text, err := os.ReadFile(filepath.Join(h.StateDir(), "etcd", "ca.crt")); err == nil {
		block, _ := pem.Decode(text)
		l.forged = append(l.forged, c.keyPair(block.Bytes, id.CAKey))
	}
	for _, name := range []string{"a", h.Name, "newcomer", "Etcd.vmctl"} {
		for _, installation := range []string{"", "1", "99"} {
			key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
			c.must(err)
			template := &x509.Certificate{
				SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name, SerialNumber: installation}, DNSNames: []string{name},
				NotBefore: own.Leaf.NotBefore, NotAfter: own.Leaf.NotAfter, KeyUsage: own.Leaf.KeyUsage, ExtKeyUsage: own.Leaf.ExtKeyUsage,
			}
			der, err := x509.CreateCertificate(rand.Reader, template, authority.Leaf, &key.PublicKey, authority.PrivateKey)
			c.must(err)
			keyDER, err := x509.MarshalECPrivateKey(key)
			c.must(err)
			l.forged = append(l.forged, c.keyPair(der, keyDER))
		}
	}
	return l
}

func (c *cluster) keyPair(certDER, keyDER []byte) tls.Certificate {
	leaf, err := x509.ParseCertificate(certDER)
	c.must(err)
	key, err := x509.ParseECPrivateKey(keyDER)
	c.must(err)
	return tls.Certificate{Certificate: [][]byte{certDER}, PrivateKey: key, Leaf: leaf}
}

// door is a port of a lab host. Those without a purpose are etcd's.
type door struct{ addr, purpose string }

// doorsOf returns the ports of the hosts that accept a node's certificate.
func (c *cluster) doorsOf(hosts ...*lab.Host) (doors []door) {
	for _, h := range hosts {
		if h == c.Witness {
			doors = append(doors, door{h.Addr + ":7441", "vote-sweep"})
			continue
		}
		doors = append(doors, door{h.Addr + ":7440", "api"})
		if data, _ := filepath.Glob(filepath.Join(h.StateDir(), "etcd", "data-*")); len(data) > 0 {
			doors = append(doors, door{addr: h.Addr + ":7444"}, door{addr: h.Addr + ":7445"})
		}
	}
	return doors
}

// enter returns an open connection if a door accepts a certificate, and nil if it refuses it. A door that is down is an error.
func (c *cluster) enter(d door, clusterID string, cert tls.Certificate) (net.Conn, error) {
	var raw net.Conn
	if err := lab.RunInNetNamespace(c.SwitchNetNamespace(), func() (err error) { raw, err = net.Dial("tcp", d.addr); return err }); err != nil {
		return nil, err
	}
	c.t.Cleanup(func() { raw.Close() })
	present := func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
	conn := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, GetClientCertificate: present})
	_ = conn.SetDeadline(time.Now().Add(patience / 10))
	var err error
	if d.purpose != "" {
		hello := wire.Hello{Cluster: clusterID, Node: cert.Leaf.Subject.CommonName, Purpose: d.purpose, Protocol: int(protocol.Current)}
		_, err = wire.ClientHandshake(wire.NewConn(conn, wire.Options{}), hello)
	} else if _, err = fmt.Fprint(conn, "GET /version HTTP/1.1\r\nHost: etcd\r\n\r\n"); err == nil {
		_, err = conn.Read(make([]byte, 1))
	}
	if alert, ok := errors.AsType[*net.OpError](err); errors.Is(err, wire.ErrRefused) || ok && alert.Op == "remote error" {
		return nil, nil
	}
	return conn, err
}

// expectAdmitted shows that the doors work, and returns the connections.
func (c *cluster) expectAdmitted(l loot, hosts ...*lab.Host) (open []net.Conn) {
	c.t.Helper()
	for _, d := range c.doorsOf(hosts...) {
		c.eventually(func() error {
			conn, err := c.enter(d, l.cluster, l.own)
			if conn == nil || err != nil {
				return fmt.Errorf("%s does not accept a member: %v", d.addr, err)
			}
			open = append(open, conn)
			return nil
		})
	}
	return open
}

func (c *cluster) expectRefused(clusterID string, certs []tls.Certificate, hosts ...*lab.Host) {
	c.t.Helper()
	for _, d := range c.doorsOf(hosts...) {
		for _, cert := range certs {
			c.eventually(func() error {
				conn, err := c.enter(d, clusterID, cert)
				if conn != nil && err == nil {
					c.t.Errorf("%s accepts the certificate of %v", d.addr, cert.Leaf.Subject)
				}
				if !slices.Contains(c.doorsOf(hosts...), d) { // a former member of etcd deletes its data a moment later
					return nil
				}
				return err
			})
		}
	}
}

func (c *cluster) expectShutOut(l loot, hosts ...*lab.Host) {
	c.t.Helper()
	c.expectRefused(l.cluster, append(l.forged, l.own), hosts...)
}
