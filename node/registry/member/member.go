package member

import (
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net/url"
	"os"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/server/v3/embed"

	"vmctl/node/registry"
)

// Main reads a registry.MemberConfig from stdin, and runs the member until stdin is closed. It
// returns the exit code.
func Main(stdin io.Reader, stderr io.Writer) int {
	if err := run(stdin); err != nil {
		fmt.Fprintln(stderr, err)
		return 1
	}
	return 0
}

func run(stdin io.Reader) error {
	var c registry.MemberConfig
	if err := json.NewDecoder(stdin).Decode(&c); err != nil {
		return fmt.Errorf("read the configuration of etcd, which only the agent can start: %w", err)
	}
	if err := trustOnlyPinnedKeys(c); err != nil {
		return fmt.Errorf("load the cluster's CA: %w", err)
	}
	config, err := etcdConfig(c)
	if err != nil {
		return err
	}
	// Both goroutines end with the process. etcd blocks while it starts without a quorum, and needs
	// no clean shutdown.
	done := make(chan error, 2)
	go func() {
		_, err := io.Copy(io.Discard, stdin)
		done <- err
	}()
	go func() { done <- serve(config) }()
	return <-done
}

// trustOnlyPinnedKeys makes the cluster's CA the only root of this process, and limits it to the members' keys. etcd has no hook for
// the check of a certificate, but uses the process's roots for all its connections if it is given no CA file.
func trustOnlyPinnedKeys(c registry.MemberConfig) error {
	data, err := os.ReadFile(c.CAFile)
	if err != nil {
		return err
	}
	block, _ := pem.Decode(data)
	if block == nil {
		return fmt.Errorf("%s has no certificate", c.CAFile)
	}
	authority, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return err
	}
	roots := x509.NewCertPool()
	// Go accepts a root's own certificate without asking its constraint. No certificate on the wire has these bytes.
	authority.Raw = []byte("the cluster's CA")
	roots.AddCertWithConstraint(authority, c.CheckPinned)
	if err := os.Setenv("GODEBUG", "x509usefallbackroots=1"); err != nil {
		return err
	}
	x509.SetFallbackRoots(roots)
	if inUse, err := x509.SystemCertPool(); err != nil || !inUse.Equal(roots) {
		return fmt.Errorf("it has not replaced the system's roots (%v)", err)
	}
	return nil
}

func serve(config *embed.Config) error {
	etcd, err := embed.StartEtcd(config)
	if err != nil {
		return err
	}
	select {
	case err := <-etcd.Err():
		return err
	case <-etcd.Server.StopNotify():
		return fmt.Errorf("etcd member %s has stopped", config.Name)
	}
}

func etcdConfig(c registry.MemberConfig) (*embed.Config, error) {
	config := embed.NewConfig()
	config.Name, config.Dir, config.InitialCluster, config.InitialClusterToken = c.Name, c.DataDir, c.InitialCluster, c.Token
	if !c.Bootstrap {
		config.ClusterState = embed.ClusterStateFlagExisting
	}
	for field, text := range map[*[]url.URL]string{
		&config.ListenClientUrls: c.ListenClient, &config.AdvertiseClientUrls: c.ClientURL,
		&config.ListenPeerUrls: c.ListenPeer, &config.AdvertisePeerUrls: c.PeerURL,
	} {
		parsed, err := url.Parse(text)
		if err != nil {
			return nil, err
		}
		*field = []url.URL{*parsed}
	}
	// The cluster's certificates name no addresses, which may change.
	config.PeerTLSInfo = transport.TLSInfo{
		CertFile: c.CertFile, KeyFile: c.KeyFile, ClientCertAuth: true, ServerName: registry.ServerName, SkipClientSANVerify: true,
	}
	config.ClientTLSInfo, config.TlsMinVersion = config.PeerTLSInfo, "TLS1.3"
	config.EnableGRPCGateway, config.LogLevel = false, "error"
	config.AutoCompactionMode, config.AutoCompactionRetention = embed.CompactorModeRevision, "1000"
	config.TickMs, config.ElectionMs = 200, 2000 // half the idle wake-ups; no failover waits for an election
	return config, nil
}
