package apply

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// Kinds of documents.
const (
	kindGuest    = "guest"
	kindDefaults = "defaults"
	kindPool     = "pool"
	kindDevice   = "device"
	kindTarget   = "backup-target"
	kindSchedule = "backup-schedule"
	kindDR       = "dr"

	kindDRSite     = "dr-site"
	kindDRSource   = "dr-source"
	kindCluster    = "cluster"
	kindMonitoring = "monitoring"
	kindService    = "service"
	kindUser       = "user"
	kindToken      = "token"
	kindSSO        = "sso"
	kindConsole    = "console"
	kindWitness    = "witness"
)

// The IDs of the kinds of which a site has one.
const (
	idSettings = "settings"
	idProvider = "provider"
)

// Values of a document's state. Without one, the object must exist, and a guest is neither started nor stopped.
const (
	stateAbsent  = "absent"
	stateRunning = "running"
	stateStopped = "stopped"
)

const maxDocuments = 2000

// Header holds the keys that all documents have.
type Header struct {
	Kind  string `yaml:"kind"`
	State string `yaml:"state"`
	// NeedsSecrets names the keys that a dump has left out. An existing object keeps them, and a new one must be given them.
	NeedsSecrets []string `yaml:"needs_secrets"`

	file string
	id   string // unique within the kind
}

func (h Header) absent() bool { return h.State == stateAbsent }

type guestDocument struct {
	Header     `yaml:",inline"`
	specs.Spec `yaml:",inline"`
	Defaults   []string `yaml:"defaults"`
	fields     fields   // the keys that the document sets
}

// perNode gives a location for all nodes, or for each node by name.
type perNode struct {
	Name     string            `yaml:"name"`
	Location string            `yaml:"location"`
	On       map[string]string `yaml:"on"`
}

type poolDocument struct {
	Header  `yaml:",inline"`
	Where   perNode `yaml:",inline"`
	Shared  bool    `yaml:"shared"`
	Default *bool   `yaml:"default"`
}

type deviceDocument struct {
	Header `yaml:",inline"`
	Where  perNode `yaml:",inline"`
	Force  bool    `yaml:"force"`
}

// Target describes a backup target. Its paths are on the machine that runs the command.
type Target struct {
	Header      `yaml:",inline"`
	Name        string      `yaml:"name"`
	URL         string      `yaml:"url"`
	Limit       *specs.Size `yaml:"limit"`
	Lock        string      `yaml:"lock"`
	KeyFile     string      `yaml:"key_file"`
	Credentials string      `yaml:"credentials"`
	Profile     string      `yaml:"profile"`
	Region      string      `yaml:"region"`
	CAFile      string      `yaml:"ca_file"`
	CA          string      `yaml:"ca"` // in PEM
}

type scheduleDocument struct {
	Header   `yaml:",inline"`
	Target   string              `yaml:"target"`
	VM       string              `yaml:"vm"`
	Schedule string              `yaml:"schedule"`
	Keep     api.BackupRetention `yaml:"keep"`
	NoMemory bool                `yaml:"no_memory"`
	Quiesce  *bool               `yaml:"quiesce"`
	fields   fields              // the keys that the document sets
}

// Desired is the content of a set of files.
type Desired struct {
	guests       []*guestDocument
	defaults     map[string]*guestDocument // by name
	pools        []*poolDocument
	devices      []*deviceDocument
	targets      []*Target
	schedules    []*scheduleDocument
	replications []*drDocument
	drSites      []*drSiteDocument
	drSources    []*drSourceDocument
	clusters     []*clusterDocument
	monitoring   []*monitoringDocument
	services     []*serviceDocument
	accounts     []*accountDocument
	sso          []*ssoDocument
	consoles     []*consoleDocument
	witnesses    []*witnessDocument

	fileOf   map[[2]string]string // by kind and ID
	problems problems
}

// problems collects mistakes, so that the user sees all of them at once.
type problems []string

func (p *problems) add(h Header, format string, args ...any) {
	*p = append(*p, h.file+": "+strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", "\n  "))
}

func (p problems) err() error {
	const maxShown = 50
	if len(p) > maxShown {
		p = append(p[:maxShown:maxShown], fmt.Sprintf("and %d more", len(p)-maxShown))
	}
	if len(p) == 0 {
		return nil
	}
	return api.Errorf(api.Usage, "apply: nothing was changed, because of:\n  %s", strings.Join(p, "\n  "))
}

// Load reads files, and the YAML and JSON files in and below directories. read returns the text of one file.
func Load(paths []string, read func(path string) ([]byte, error)) (*Desired, error) {
	d := &Desired{fileOf: map[[2]string]string{}, defaults: map[string]*guestDocument{}}
	isRead := map[string]bool{}
	for _, path := range paths {
		files, err := listFiles(path)
		if err != nil {
			d.problems.add(Header{file: path}, "%v", err)
		}
		for _, file := range files {
			if isRead[realPath(file)] {
				continue
			}
			isRead[realPath(file)] = true
			text, err := read(file)
			if err != nil {
				d.problems.add(Header{file: file}, "%v", err)
			}
			if d.addFile(file, text); len(d.fileOf)+len(d.problems) > maxDocuments {
				return nil, api.Errorf(api.Usage, "apply: the files hold more than %d documents", maxDocuments)
			}
		}
	}
	if len(d.fileOf)+len(d.problems) == 0 {
		return nil, api.Errorf(api.Usage, "apply: %s holds no document", strings.Join(paths, ", ")).
			WithHint("The files of a directory must end in .yaml, .yml or .json.")
	}
	if len(d.problems) == 0 {
		d.inheritDefaults()
	}
	return d, d.problems.err()
}

func realPath(path string) string {
	absolute, _ := filepath.Abs(path)
	resolved, _ := filepath.EvalSymlinks(absolute) // a pipe has none
	return cmp.Or(resolved, path)
}

// listFiles follows symlinks, because sites often link to a common directory.
func listFiles(path string, ancestors ...fs.FileInfo) (files []string, _ error) {
	info, err := os.Stat(path)
	if err != nil || !info.IsDir() {
		if err != nil || len(ancestors) == 0 || slices.Contains([]string{".yaml", ".yml", ".json"}, strings.ToLower(filepath.Ext(path))) {
			return []string{path}, nil // reading it reports the error
		}
		return nil, nil
	}
	if slices.ContainsFunc(ancestors, func(ancestor fs.FileInfo) bool { return os.SameFile(ancestor, info) }) {
		return nil, fmt.Errorf("%s links to a directory that contains it", path)
	}
	entries, err := os.ReadDir(path)
	for _, entry := range entries {
		if err == nil && !strings.HasPrefix(entry.Name(), ".") { // .git, editors' lock files and macOS's ._ files
			var more []string
			more, err = listFiles(filepath.Join(path, entry.Name()), append(ancestors, info)...)
			files = append(files, more...)
		}
	}
	return files, err
}

func (d *Desired) addFile(file string, text []byte) {
	for document, err := range parse.Documents(text) {
		if err == nil && document.Root().ShortTag() != "!!null" {
			document, _ = specs.EmbeddedSpec(document)
			err = d.addDocument(file, document)
		}
		if err != nil {
			d.problems.add(Header{file: file}, "%v", err)
		}
		if len(d.fileOf)+len(d.problems) > maxDocuments {
			return
		}
	}
}

// givenFields returns the keys that a decoded document sets.
func givenFields(document parse.Document) (given fields) {
	_ = document.Root().Decode(&given) // the strict decoder has reported any mistake
	return given
}

func (d *Desired) addDocument(file string, document parse.Document) error {
	kind := cmp.Or(document.Field("kind").Root().Value, kindGuest)
	hints := specs.SpecErrorHints()
	hints.Forms["rate"] = parse.RateForm
	for _, name := range []string{
		"guestDocument", "poolDocument", "deviceDocument", "Target", "scheduleDocument", "drSiteDocument", "drSourceDocument", "clusterDocument",
		"monitoringDocument", "serviceDocument", "accountDocument", "ssoDocument", "consoleDocument", "witnessDocument",
	} {
		hints.StructNames[name], hints.ExpectedValueByType["apply."+name] = strings.Replace("a "+kind, "a defaults", "defaults", 1), "a mapping (name: NAME and so on)"
	}
	hints.StructNames["Policy"], hints.ExpectedValueByType["schedule.Policy"] = "keep", "a mapping (daily: 7 and so on)"
	var h *Header
	var err error
	states := []string{"", "present", stateAbsent}
	switch kind {
	case kindGuest, kindDefaults:
		g := new(guestDocument)
		if err := document.Decode(g, hints); err != nil {
			return err
		}
		given := givenFields(document)
		for _, key := range []string{"kind", "state", "defaults", "needs_secrets"} {
			delete(given, key)
		}
		h, g.id, g.fields, states = &g.Header, g.Name, typedFields(given, toFields(g.Spec)).(fields), append(states, stateRunning, stateStopped)
		if kind == kindGuest {
			d.guests, err = append(d.guests, g), specs.CheckGuestName(g.Name)
		} else if g.id, d.defaults[g.Name] = cmp.Or(g.Name, "for all guests"), g; g.absent() || g.UUID != "" || g.Defaults != nil {
			err = fmt.Errorf("defaults %.70s: only a guest can have `uuid`, `defaults` or `state: absent`", g.id)
		}
	case kindPool:
		p := new(poolDocument)
		err = document.Decode(p, hints)
		h, p.id, d.pools = &p.Header, p.Where.Name, append(d.pools, p)
	case kindDevice:
		device := new(deviceDocument)
		err = document.Decode(device, hints)
		h, device.id, d.devices = &device.Header, device.Where.Name, append(d.devices, device)
	case kindTarget:
		t := new(Target)
		err = document.Decode(t, hints)
		h, t.id, d.targets = &t.Header, t.Name, append(d.targets, t)
		besideDocument(file, &t.KeyFile, &t.Credentials, &t.CAFile)
	case kindSchedule:
		s := new(scheduleDocument)
		err = document.Decode(s, hints)
		s.fields = givenFields(document)
		h, s.id, d.schedules = &s.Header, s.Target+"/"+cmp.Or(s.VM, "*"), append(d.schedules, s)
	case kindDR:
		r := new(drDocument)
		err = document.Decode(r, hints)
		h, r.id, d.replications = &r.Header, r.VM, append(d.replications, r)
	default:
		h, err = d.addSetting(file, kind, func(into any) error { return document.Decode(into, hints) })
	}
	if h == nil {
		return fmt.Errorf("kind %.40q: use guest, pool, device, backup-target, backup-schedule, dr, dr-site, dr-source, cluster, monitoring, "+
			"service, user, token, sso, console, witness or defaults", kind)
	}
	if kind == kindCluster {
		states = []string{"", "present"}
	}
	h.Kind, h.file = kind, file
	key := [2]string{kind, h.id}
	switch {
	case err != nil:
		return err
	case h.id == "":
		return fmt.Errorf("a %s has no name", kind)
	case !slices.Contains(states, h.State):
		return fmt.Errorf("%s %s: state %.40q: use one of %s", kind, h.id, h.State, strings.Join(states[1:], ", "))
	case d.fileOf[key] != "":
		return fmt.Errorf("%s %s is also in %s", kind, h.id, d.fileOf[key])
	}
	d.fileOf[key] = file
	return nil
}

// addSetting adds a document about the site as a whole. It returns nil for an unknown kind.
func (d *Desired) addSetting(file, kind string, decode func(into any) error) (*Header, error) {
	switch kind {
	case kindDRSite:
		site, err := decodeInto(&d.drSites, decode)
		site.id = site.Name
		besideDocument(file, &site.TokenFile)
		return &site.Header, err
	case kindDRSource:
		source, err := decodeInto(&d.drSources, decode)
		source.id = source.Name
		besideDocument(file, &source.TokenFile)
		return &source.Header, err
	case kindCluster:
		cluster, err := decodeInto(&d.clusters, decode)
		cluster.id = idSettings
		return &cluster.Header, err
	case kindMonitoring:
		monitoring, err := decodeInto(&d.monitoring, decode)
		monitoring.id = idSettings
		return &monitoring.Header, err
	case kindService:
		service, err := decodeInto(&d.services, decode)
		service.id = service.Name
		return &service.Header, err
	case kindUser, kindToken:
		account, err := decodeInto(&d.accounts, decode)
		account.id = account.Name
		besideDocument(file, &account.PasswordFile, &account.TokenFile)
		return &account.Header, err
	case kindSSO:
		sso, err := decodeInto(&d.sso, decode)
		sso.id = idProvider
		besideDocument(file, &sso.ClientSecretFile)
		return &sso.Header, err
	case kindConsole:
		console, err := decodeInto(&d.consoles, decode)
		console.id = console.Node
		if err == nil && console.Node == "" {
			err = errors.New("a console has no node")
		}
		return &console.Header, err
	case kindWitness:
		witness, err := decodeInto(&d.witnesses, decode)
		witness.id = idSettings
		besideDocument(file, &witness.TokenFile)
		return &witness.Header, err
	}
	return nil, nil
}

// decodeInto adds a document to a list.
func decodeInto[T any](list *[]*T, decode func(into any) error) (*T, error) {
	document := new(T)
	*list = append(*list, document)
	return document, decode(document)
}
