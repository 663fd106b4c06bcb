package remote

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/google/renameio/v2"
	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/node/throttle"
	"vmctl/vm/parse"
	"vmctl/vm/redact"
)

// Site is a cluster or a single host.
type Site struct {
	Name  string `yaml:"-" json:"name"`
	Hosts []Host `yaml:"hosts" json:"hosts"` // in order of preference
	Token string `yaml:"token" json:"-"`
	// Cluster is the ID of the site's cluster. It is empty for a single host, and in a file that release 0.3.0 has written.
	Cluster string `yaml:"cluster,omitempty" json:"cluster,omitempty"`
	// Remedy is the command that updates the site, and TokenCommand the one that creates its token. They default to those of a remote.
	Remedy, TokenCommand string `yaml:"-" json:"-"`
	// OnHostLeft, if not nil, is told of a host that is passed over because it has left the cluster.
	OnHostLeft func(warning string) `yaml:"-" json:"-"`
	// Links, if not nil, paces what is sent to the site.
	Links *throttle.Links `yaml:"-" json:"-"`
	// Dial, if not nil, replaces TCP.
	Dial func(ctx context.Context, addr string) (net.Conn, error) `yaml:"-" json:"-"`
}

// Host is the web console of one node.
type Host struct {
	Node string `yaml:"node" json:"node"`
	URL  string `yaml:"url" json:"url"`
	// Pin is an api.KeyPin. Without it, the certificate must chain to a CA that this machine trusts.
	Pin string `yaml:"pin,omitempty" json:"pin,omitempty"`
}

// NormalizeURL reduces a console's address or login link to https://HOST:PORT. A bare host name gets the console's
// default port.
func NormalizeURL(text string) (string, error) {
	defaultPort := "443"
	if !strings.Contains(text, "://") {
		text, defaultPort = "https://"+text, "7443"
	}
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil || strings.Trim(u.Path, "/") != "" {
		return "", api.Errorf(api.Usage, "%q is not the URL of a web console: use https://HOST:7443", redact.URL(text))
	}
	if u.Port() == "" {
		u.Host = net.JoinHostPort(u.Hostname(), defaultPort)
	}
	return "https://" + u.Host, nil
}

// Store is a directory with one file for each site, so that concurrent commands cannot lose each other's changes.
type Store struct{ Dir string }

// UserStore returns the store in the user's configuration directory.
func UserStore() (Store, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return Store{}, api.Errorf(api.Usage, "find the list of remotes: %v", err)
	}
	return Store{filepath.Join(dir, "vmctl", "remotes")}, nil
}

const fileSuffix = ".yaml"

var namePattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]*$`)

func (s Store) path(name string) (string, error) {
	if len(name) > 63 || !namePattern.MatchString(name) {
		return "", api.Errorf(api.Usage, "remote name %.70q: use 1 to 63 letters, digits, '.', '_' and '-'", name)
	}
	return filepath.Join(s.Dir, name+fileSuffix), nil
}

// Names lists the sites in alphabetical order.
func (s Store) Names() (names []string, err error) {
	entries, err := os.ReadDir(s.Dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, entry := range entries {
		if name, ok := strings.CutSuffix(entry.Name(), fileSuffix); ok && namePattern.MatchString(name) {
			names = append(names, name)
		}
	}
	return names, err
}

func notFound(name string) error {
	return api.Errorf(api.NotFound, "no remote is named %q", name).WithHint("`vmctl remote ls` lists them.")
}

// Get reads a site.
func (s Store) Get(name string) (Site, error) {
	site := Site{Name: name}
	path, err := s.path(name)
	if err != nil {
		return site, err
	}
	data, err := parse.ReadTextFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return site, notFound(name)
	}
	if err == nil {
		err = parse.DecodeYAML(data, &site, parse.ErrorHints{StructNames: map[string]string{"Site": "a remote", "Host": "a host"}})
	}
	if err == nil && len(site.Hosts) == 0 {
		err = errors.New("it lists no host")
	}
	for i := 0; err == nil && i < len(site.Hosts); i++ {
		site.Hosts[i].URL, err = NormalizeURL(site.Hosts[i].URL)
	}
	if err != nil {
		return site, api.Errorf(api.Usage, "read %s: %v", path, err).WithHint("Correct the file, or remove the remote and add it again.")
	}
	return site, nil
}

// Put stores a site atomically, readable only by the user.
func (s Store) Put(site Site) error {
	path, err := s.path(site.Name)
	if err != nil {
		return err
	}
	data, err := yaml.Marshal(site)
	if err = errors.Join(err, os.MkdirAll(s.Dir, 0o700)); err != nil {
		return fmt.Errorf("store remote %s: %w", site.Name, err)
	}

	file, err := renameio.TempFile(s.Dir, path) // unlike renameio.WriteFile, it does not keep a wider mode
	if err != nil {
		return fmt.Errorf("store remote %s: %w", site.Name, err)
	}
	defer file.Cleanup()

	if _, err := file.Write(data); err != nil {
		return fmt.Errorf("store remote %s: %w", site.Name, err)
	}
	return file.CloseAtomicallyReplace()
}

// Remove deletes a site.
func (s Store) Remove(name string) error {
	path, err := s.path(name)
	if err == nil {
		err = os.Remove(path)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return notFound(name)
	}
	return err
}
