package packages

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// thirdPartyLicences returns the licence texts of everything that is linked or embedded into the
// binary. Most of these licences require that they are distributed with it.
func thirdPartyLicences(ctx context.Context, root string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, "go", "list", "-deps", "-f",
		"{{with .Module}}{{if not .Main}}{{.Path}} {{.Version}} {{.Dir}}{{end}}{{end}}", ".")
	cmd.Dir = root
	cmd.Env = append(os.Environ(), targetEnv...)
	listed, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("list the linked modules: %w", err)
	}
	goroot, err := commandOutput(ctx, root, "go", "env", "GOROOT", "GOVERSION")
	if err != nil {
		return nil, err
	}
	directory, version, _ := strings.Cut(goroot, "\n")
	modules := append(strings.Split(strings.TrimSpace(string(listed)), "\n"), "Go "+version+" "+directory)
	scripts, err := vendoredLibraries(root)
	if err != nil {
		return nil, err
	}
	modules = append(modules, scripts...)
	slices.Sort(modules)
	var notices bytes.Buffer
	for _, module := range slices.Compact(modules) {
		parts := strings.SplitN(module, " ", 3)
		if len(parts) != 3 {
			continue // the standard library or vmctl itself
		}
		text, err := readLicences(parts[2])
		if err != nil {
			return nil, fmt.Errorf("licence of %s: %w", parts[0], err)
		}
		fmt.Fprintf(&notices, "%s\n%s %s\n\n%s\n", strings.Repeat("=", 78), parts[0], parts[1], bytes.TrimSpace(text))
	}
	return notices.Bytes(), nil
}

// vendoredLibraries returns the web console's vendored JavaScript libraries, each as "name version
// directory".
func vendoredLibraries(root string) (libraries []string, err error) {
	dir := filepath.Join(root, "node/web/pages/vendor")
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("list the libraries of the web console: %w", err)
	}
	for _, entry := range entries {
		version, err := os.ReadFile(filepath.Join(dir, entry.Name(), "VERSION"))
		if err != nil {
			return nil, fmt.Errorf("list the libraries of the web console: %w", err)
		}
		libraries = append(libraries, strings.TrimSpace(string(version))+" "+filepath.Join(dir, entry.Name()))
	}
	return libraries, nil
}

// readLicences returns the concatenated licence and notice files in dir. It fails if there are
// none.
func readLicences(dir string) ([]byte, error) {
	var text []byte
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, entry := range entries {
		name := strings.ToUpper(entry.Name())
		if !entry.Type().IsRegular() || !strings.HasPrefix(name, "LICEN") && !strings.HasPrefix(name, "COPYING") && !strings.HasPrefix(name, "NOTICE") {
			continue
		}
		data, err := os.ReadFile(filepath.Join(dir, entry.Name()))
		if err != nil {
			return nil, err
		}
		text = append(append(text, data...), '\n')
	}
	if text == nil {
		return nil, fmt.Errorf("no licence file in %s", dir)
	}
	return text, nil
}
