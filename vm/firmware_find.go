package vm

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// firmwareDescriptorDirs lists the directories in which distributions and administrators put QEMU
// firmware descriptors. A file in a later directory overrides a file of the same name in an earlier
// one.
var firmwareDescriptorDirs = []string{"/usr/share/qemu/firmware", "/etc/qemu/firmware"}

// uefiImage holds the paths of a UEFI firmware's code and variable store template on the host.
type uefiImage struct{ Code, Variables string }

type firmwareFile struct{ Filename, Format string }

// firmwareDescriptor is a descriptor as specified by QEMU's docs/interop/firmware.json.
type firmwareDescriptor struct {
	Interfaces []string `json:"interface-types"`
	Mapping    struct {
		Executable firmwareFile
		Variables  firmwareFile `json:"nvram-template"`
	}
	Targets []struct {
		Architecture string
		Machines     []string
	}
	Features []string
}

func (d firmwareDescriptor) matches(secure bool) bool {
	q35 := false
	for _, t := range d.Targets {
		q35 = q35 || t.Architecture == "x86_64" && slices.ContainsFunc(t.Machines, func(m string) bool { return strings.Contains(m, "q35") })
	}
	return q35 && slices.Contains(d.Interfaces, "uefi") && d.Mapping.Executable.Format == "raw" && d.Mapping.Variables.Format == "raw" &&
		slices.Contains(d.Features, "enrolled-keys") == secure && slices.Contains(d.Features, "requires-smm") == secure
}

// findUEFI returns the first suitable firmware described in directories. If secure is set, the
// firmware has Secure Boot with enrolled keys.
func findUEFI(directories []string, secure bool) (uefiImage, error) {
	paths := map[string]string{}
	for _, dir := range directories {
		entries, _ := os.ReadDir(dir) // most hosts lack one of the directories
		for _, e := range entries {
			paths[e.Name()] = filepath.Join(dir, e.Name())
		}
	}
	for _, name := range slices.Sorted(maps.Keys(paths)) {
		var d firmwareDescriptor
		if data, err := os.ReadFile(paths[name]); err == nil && json.Unmarshal(data, &d) == nil && d.matches(secure) {
			return uefiImage{Code: d.Mapping.Executable.Filename, Variables: d.Mapping.Variables.Filename}, nil
		}
	}
	kind := "UEFI firmware"
	if secure {
		kind += " with Secure Boot"
	}
	return uefiImage{}, fmt.Errorf("this host has no %s for guests: install package ovmf, or edk2-ovmf", kind)
}

// installUEFI writes the host's firmware to the flash image at path if that is missing or all
// zeroes. A flash restored from a snapshot is left unchanged.
func installUEFI(path string, secure bool) error {
	existing, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) || slices.ContainsFunc(existing, func(b byte) bool { return b != 0 }) {
		return err
	}
	image, err := findUEFI(firmwareDescriptorDirs, secure)
	if err != nil {
		return err
	}
	variables, err := os.ReadFile(image.Variables)
	code, codeErr := os.ReadFile(image.Code)
	if err = errors.Join(err, codeErr); err != nil {
		return fmt.Errorf("read the host's UEFI firmware: %w", err)
	}
	content := append(addBootEntries(variables), code...)
	if len(existing) != 0 && len(existing) != len(content) {
		return fmt.Errorf("the host's UEFI firmware has %d bytes, but the firmware disk has %d: leave that disk out of the spec", len(content), len(existing))
	}
	flash, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = flash.Write(content)
	return errors.Join(err, flash.Sync(), flash.Close())
}
