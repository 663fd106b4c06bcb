package cli

import (
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/parse"
)

// absPath makes a path absolute, because the agent has a different working directory. An empty path
// stays empty.
func Here(file string) string {
	absolute, err := filepath.Abs(file)
	if err != nil || file == "" {
		return file
	}
	return absolute
}

// parseDeviceOptions parses the "key=value,key=value" argument of --disk or --nic. A first element
// without "=" is the disk's size or the NIC's type.
func Parse(flag, text string) (map[string]any, error) {
	item := map[string]any{}
	for i, part := range strings.Split(text, ",") {
		key, value, ok := strings.Cut(part, "=")
		if first := map[string]string{"disk": "size", "nic": "type"}[flag]; !ok {
			if word := Word(flag, part); i > 0 || word != first && word != "" {
				if strings.HasPrefix(part, " ") {
					return nil, api.Errorf(api.Usage, "--%s %s: a comma ends a word, and none begins with a blank", flag, text).WithHint("A file with a comma in its name can be given in a spec file: see `vmctl vm create --help`.")
				}
				return nil, api.Errorf(api.Usage, "--%s %s: %v", flag, text, LacksWord(flag, part)).WithHint(hint)
			}
			key, value = first, part
		}
		if err := addWord(item, key, value); err != nil {
			return nil, api.Errorf(api.Usage, "--%s %s: %v", flag, text, err).WithHint(hint)
		}
	}
	return item, nil
}

const hint = "See `vmctl vm create --help`."

// addDeviceOption validates one key=value pair of a disk or NIC and adds it to options.
func addWord(item map[string]any, key, value string) error {
	if key == "" {
		return fmt.Errorf("%q has no word before the =", "="+value)
	}
	if value == "" {
		return fmt.Errorf("%s has no value", key)
	}
	if key == "forward" || key == "ip" {
		list, _ := item[key].([]string)
		item[key] = append(list, value)
		return nil
	}
	if item[key] != nil {
		return fmt.Errorf("%s is given twice", key)
	}
	switch key {
	case "image", "path":
		if key == "image" && (strings.HasPrefix(value, "https://") || strings.HasPrefix(value, "http://")) {
			item[key] = value
			break
		}
		if strings.Contains(value, "://") {
			return fmt.Errorf("%s takes a file of this host: download %s first", key, value)
		}
		item[key] = Here(value)
	case "vlan", "slot":
		n, err := strconv.Atoi(value)
		if err != nil || n < 1 {
			return fmt.Errorf("%s: use a number from 1", key)
		}
		item[key] = n
	case "preallocate", "removable":
		on, err := parse.Switch(value)
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		item[key] = on
	case "size":
		size, err := vm.ParseSize(value)
		if err != nil && IsFile(value) {
			return LacksWord("disk", value)
		}
		if err != nil {
			return err
		}
		if size == 0 {
			return errors.New("size: use more than 0")
		}
		item[key] = value
	default:
		item[key] = value
	}
	return nil
}
