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
func absPath(file string) string {
	absolute, err := filepath.Abs(file)
	if err != nil || file == "" {
		return file
	}
	return absolute
}

// parseDeviceOptions parses the "key=value,key=value" argument of --disk or --nic. A first element
// without "=" is the disk's size or the NIC's type.
func parseDeviceOptions(flag, text string) (map[string]any, error) {
	options := map[string]any{}
	for i, part := range strings.Split(text, ",") {
		key, value, ok := strings.Cut(part, "=")
		if defaultKey := map[string]string{"disk": "size", "nic": "type"}[flag]; !ok {
			if guessedKey := guessOptionKey(flag, part); i > 0 || guessedKey != defaultKey && guessedKey != "" {
				if strings.HasPrefix(part, " ") {
					return nil, api.Errorf(api.Usage, "--%s %s: a comma separates options, and an option cannot start with a space", flag, text).WithHint("To use a file with a comma in its name, put it in a spec file: see `vmctl vm create --help`.")
				}
				return nil, api.Errorf(api.Usage, "--%s %s: %v", flag, text, missingKeyError(flag, part)).WithHint(deviceOptionsHint)
			}
			key, value = defaultKey, part
		}
		if err := addDeviceOption(options, key, value); err != nil {
			return nil, api.Errorf(api.Usage, "--%s %s: %v", flag, text, err).WithHint(deviceOptionsHint)
		}
	}
	return options, nil
}

const deviceOptionsHint = "See `vmctl vm create --help`."

// addDeviceOption validates one key=value pair of a disk or NIC and adds it to options.
func addDeviceOption(options map[string]any, key, value string) error {
	if key == "" {
		return fmt.Errorf("%q has no key before the =", "="+value)
	}
	if value == "" {
		return fmt.Errorf("%s has no value", key)
	}
	if key == "replica-pool" {
		key = "replica_pool"
	}
	if key == "forward" || key == "ip" {
		list, _ := options[key].([]string)
		options[key] = append(list, value)
		return nil
	}
	if options[key] != nil {
		return fmt.Errorf("%s is given twice", key)
	}
	switch key {
	case "image", "path":
		if key == "image" && isHTTPURL(value) {
			options[key] = value
			break
		}
		if strings.Contains(value, "://") {
			return fmt.Errorf("%s must be a local file: download %s first", key, value)
		}
		options[key] = absPath(value)
	case "vlan", "slot":
		n, err := strconv.Atoi(value)
		if err != nil || n < 1 {
			return fmt.Errorf("%s: use a number of 1 or more", key)
		}
		options[key] = n
	case "preallocate", "removable":
		on, err := parse.Bool(value)
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		options[key] = on
	case "size":
		size, err := vm.ParseSize(value)
		if err != nil && looksLikeFile(value) {
			return missingKeyError("disk", value)
		}
		if err != nil {
			return err
		}
		if size == 0 {
			return errors.New("size: use more than 0")
		}
		options[key] = value
	default:
		options[key] = value
	}
	return nil
}
