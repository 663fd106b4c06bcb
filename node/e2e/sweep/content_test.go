package sweep

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"vmctl/node/api"
)

// isKept reports whether a file has the data of a removed disk, and the scenario has asked for that.
func (s *site) isKept(path string) bool {
	return s.content == alwaysKept && strings.Contains(path, "/s/removed/")
}

func (s *site) keptFiles() (paths []string) {
	for _, h := range s.Nodes() {
		paths = append(paths, s.filesOf(h)...)
	}
	return slices.DeleteFunc(paths, func(path string) bool { return !s.isKept(path) })
}

// checkContent checks the scenario's promise about the disk that was added with an image.
func (s *site) checkContent(v view) error {
	if s.content == noContent {
		return nil
	}
	image, err := s.image(smallGuest)
	if err != nil {
		return err
	}
	want, err := os.ReadFile(image)
	if err != nil {
		return err
	}
	isWhole := func(path string) bool {
		got, err := os.ReadFile(path)
		return err == nil && bytes.Equal(got, want)
	}
	disks := v.guests[0].Disks
	switch i := slices.IndexFunc(disks, func(d api.DiskFile) bool { return d.Name == "data" }); {
	case i >= 0 && !isWhole(disks[i].Path):
		return fmt.Errorf("%s lacks the data of its image", disks[i].Path)
	case i < 0 && s.content == alwaysKept && !slices.ContainsFunc(s.keptFiles(), isWhole):
		return errors.New("no host has kept the data of the removed disk")
	}
	return nil
}
