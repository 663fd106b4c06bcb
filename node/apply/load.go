package apply

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// Kinds of documents.
const (
	kindGuest    = "guest"
	kindPool     = "pool"
	kindDevice   = "device"
	kindTarget   = "backup-target"
	kindSchedule = "backup-schedule"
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

	file string
	id   string // unique within the kind
}

func (h Header) absent() bool { return h.State == stateAbsent }

type guestDocument struct {
	Header     `yaml:",inline"`
	specs.Spec `yaml:",inline"`
	fields     fields // the keys that the document sets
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
	KeyFile     string      `yaml:"key_file"`
	Credentials string      `yaml:"credentials"`
	Profile     string      `yaml:"profile"`
	Region      string      `yaml:"region"`
	CAFile      string      `yaml:"ca_file"`
}

type scheduleDocument struct {
	Header   `yaml:",inline"`
	Target   string              `yaml:"target"`
	VM       string              `yaml:"vm"`
	Schedule string              `yaml:"schedule"`
	Keep     api.BackupRetention `yaml:"keep"`
	NoMemory bool                `yaml:"no_memory"`
	Quiesce  bool                `yaml:"quiesce"`
	fields   fields              // the keys that the document sets
}

// Desired is the content of a set of files.
type Desired struct {
	guests    []*guestDocument
	pools     []*poolDocument
	devices   []*deviceDocument
	targets   []*Target
	schedules []*scheduleDocument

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
	d := &Desired{fileOf: map[[2]string]string{}}
	for _, path := range paths {
		files, err := listFiles(path)
		if err != nil {
			d.problems.add(Header{file: path}, "%v", err)
		}
		for _, file := range files {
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
	return d, d.problems.err()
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

var documentSeparator = regexp.MustCompile(`(?m)^---[ \t]*(#.*)?$`)

func (d *Desired) addFile(file string, text []byte) {
	line := 0
	for _, document := range documentSeparator.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(parse.NormalizeText(text))), maxDocuments+2) {
		padded := append(bytes.Repeat([]byte("\n"), line), document...) // errors must name the file's line
		if err := d.addDocument(file, padded); err != nil && !errors.Is(err, parse.ErrEmpty) {
			d.problems.add(Header{file: file}, "%v", err)
		}
		line += strings.Count(document, "\n")
	}
}

func (d *Desired) addDocument(file string, text []byte) error {
	var raw fields
	_ = parse.UnmarshalUntrustedYAML(text, &raw) // the strict decoder below explains a syntax error
	kind, _ := raw["kind"].(string)
	kind = cmp.Or(kind, kindGuest)
	hints := specs.SpecErrorHints()
	for _, name := range []string{"guestDocument", "poolDocument", "deviceDocument", "Target", "scheduleDocument"} {
		hints.StructNames[name], hints.ExpectedValueByType["apply."+name] = "a "+kind, "a mapping (name: NAME and so on)"
	}
	hints.StructNames["Policy"], hints.ExpectedValueByType["schedule.Policy"] = "keep", "a mapping (daily: 7 and so on)"
	var h *Header
	var err error
	states := []string{"", "present", stateAbsent}
	switch kind {
	case kindGuest:
		g := new(guestDocument)
		err = parse.DecodeYAML(text, g, hints)
		if err == nil && raw == nil {
			err = parse.ErrEmpty
		}
		if err != nil {
			return err
		}
		delete(raw, "kind")
		delete(raw, "state")
		g.fields = typedFields(raw, toFields(g.Spec)).(fields)
		h, g.id, d.guests, states, err = &g.Header, g.Name, append(d.guests, g), append(states, stateRunning, stateStopped), specs.CheckGuestName(g.Name)
	case kindPool:
		p := new(poolDocument)
		err = parse.DecodeYAML(text, p, hints)
		h, p.id, d.pools = &p.Header, p.Where.Name, append(d.pools, p)
	case kindDevice:
		device := new(deviceDocument)
		err = parse.DecodeYAML(text, device, hints)
		h, device.id, d.devices = &device.Header, device.Where.Name, append(d.devices, device)
	case kindTarget:
		t := new(Target)
		err = parse.DecodeYAML(text, t, hints)
		h, t.id, d.targets = &t.Header, t.Name, append(d.targets, t)
		for _, path := range []*string{&t.KeyFile, &t.Credentials, &t.CAFile} {
			if *path != "" && !filepath.IsAbs(*path) {
				*path = filepath.Join(filepath.Dir(file), *path)
			}
		}
	case kindSchedule:
		s := &scheduleDocument{fields: raw}
		err = parse.DecodeYAML(text, s, hints)
		h, s.id, d.schedules = &s.Header, s.Target+"/"+cmp.Or(s.VM, "*"), append(d.schedules, s)
	default:
		return fmt.Errorf("kind %.40q: use guest, pool, device, backup-target or backup-schedule", kind)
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
