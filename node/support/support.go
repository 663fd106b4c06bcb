package support

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/vm/redact"
)

const (
	maxFileBytes   = 2 << 20 // a longer text loses its beginning
	commandTimeout = 10 * time.Second
)

var hostCommands = map[string]string{
	"journal":   "journalctl --no-pager --output=short-iso-precise --lines=10000 --unit=vmctl*",
	"kernel":    "dmesg --ctime --level=emerg,alert,crit,err,warn",
	"uname":     "uname -a",
	"cpu":       "lscpu",
	"addresses": "ip -details -statistics address",
	"routes":    "ip route show table all",
	"space":     "df --local --print-type",
	"disks":     "lsblk",
}

var hostFiles = map[string]string{"os-release": "/etc/os-release", "meminfo": "/proc/meminfo", "loadavg": "/proc/loadavg", "uptime": "/proc/uptime"}

// auditedCall matches an audit event or a line of the agent's log, from an API call to the end of the line.
var auditedCall = regexp.MustCompile(`((?:POST|PUT|PATCH|DELETE) /v1/[^\s:]*).*`)

// withoutRequestFields removes the values that the audit log quotes, because they include free text. So does the
// reason for a refusal.
func withoutRequestFields(text string) string {
	return auditedCall.ReplaceAllString(text, "$1 (omitted)")
}

// freeTextFields are the JSON keys whose values a user can fill with anything.
var freeTextFields = []string{"cloud_init", "description", "labels", "changes"}

// Report holds the content of files by relative path.
type Report map[string]string

// OfHost returns the part of a report that needs no agent.
func OfHost(ctx context.Context) Report {
	report := Report{}
	for name, path := range hostFiles {
		report.AddFile("host/"+name+".txt", path)
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	var mu sync.Mutex
	var running sync.WaitGroup
	for name, line := range hostCommands {
		running.Go(func() {
			argv := strings.Fields(line)
			cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
			cmd.WaitDelay = time.Second
			out, err := cmd.CombinedOutput()
			mu.Lock()
			defer mu.Unlock()
			report.add("host/"+name+".txt", []byte(withoutRequestFields(string(out))), err)
		})
	}
	running.Wait()
	return report
}

func (r Report) add(name string, content []byte, err error) {
	text := string(content)
	if len(text) > maxFileBytes { // cut at a line, because half a secret would escape redaction
		_, text, _ = strings.Cut(text[len(text)-maxFileBytes:], "\n")
	}
	if err != nil {
		text += fmt.Sprintf("not collected: %v\n", err)
	}
	r[name] = text
}

// AddFile adds the end of a file.
func (r Report) AddFile(name, path string) {
	file, err := os.Open(path)
	if err != nil {
		r.add(name, nil, err)
		return
	}
	defer file.Close()
	_, _ = file.Seek(-maxFileBytes-1, io.SeekEnd) // fails for a shorter file, which is then read whole
	content, err := io.ReadAll(io.LimitReader(file, 2*maxFileBytes))
	r.add(name, content, err)
}

// AddJSON adds a value, or the error that prevented reading it. It masks the fields that can hold secrets,
// including the free text of guests.
func (r Report) AddJSON(name string, value any, err error) {
	if err != nil {
		value = map[string]string{"error": err.Error()}
	}
	var tree any
	data, _ := json.Marshal(value)
	_ = json.Unmarshal(data, &tree)
	data, _ = json.MarshalIndent(mapStrings(tree, true, func(text string) string { return redact.Text(withoutRequestFields(text)) }), "", "  ")
	r[name] = string(data) + "\n"
}

func mapStrings(value any, maskFields bool, change func(string) string) any {
	switch v := value.(type) {
	case string:
		return change(v)
	case []any:
		for i := range v {
			v[i] = mapStrings(v[i], maskFields, change)
		}
	case map[string]any:
		for key := range v {
			if v[key] = mapStrings(v[key], maskFields, change); maskFields && (redact.IsSecretName(key) || slices.Contains(freeTextFields, key)) {
				v[key] = "(omitted)"
			}
		}
	}
	return value
}

// Redact masks the given secrets, and whatever looks like one, in all files.
func (r Report) Redact(secrets []string) {
	mask := func(text string) string { return redact.Text(redact.KnownSecrets(text, secrets)) }
	for name, content := range r {
		var tree any
		if json.Unmarshal([]byte(content), &tree) == nil { // mask the decoded strings, so that the file stays JSON
			data, _ := json.MarshalIndent(mapStrings(tree, false, mask), "", "  ")
			r[name] = string(data) + "\n"
		} else {
			r[name] = mask(content)
		}
	}
}
