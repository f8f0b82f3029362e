// Informers and writers of client-go, for ../examples/informers.rs.
//
// The arguments are the kubeconfigs of the servers of one cluster. The program reads commands from its standard input, and prints one
// line for each. It ends with an error as soon as an informer has a wrong view or an acknowledged write is missing.
//
//	check     waits for a write of each writer, and then pauses them until all informers have the objects of a consistent list
//	backup    records the writes that were acknowledged so far, before a backup is saved
//	restore   expects only the recorded writes from now on, before that backup is restored
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"maps"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
)

const (
	namespace = "default"
	// Informers wait up to 60 s between two attempts.
	checkTimeout   = 3 * time.Minute
	requestTimeout = 10 * time.Second
	pollInterval   = 100 * time.Millisecond
)

func main() {
	var configs []*rest.Config
	for _, path := range os.Args[1:] {
		config, err := clientcmd.BuildConfigFromFlags("", path)
		if err != nil {
			log.Fatal(err)
		}
		configs = append(configs, config)
	}
	configs = append(configs, balanced(configs))

	load := startWriters(configs)
	var views []*view
	for index, config := range configs {
		for _, streams := range []bool{false, true} {
			for _, selector := range []string{"", colorLabel + "=red"} {
				name := fmt.Sprintf("informer (client %d, streaming list %t, selector %q)", index, streams, selector)
				views = append(views, startView(name, client(config, streams), streams, selector))
			}
		}
	}

	var saved map[string]int
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		switch commands.Text() {
		case "check":
			load.waitForWrites()
			load.paused(func() { compare(client(configs[0], false), views, load) })
		case "backup":
			load.paused(func() { saved = maps.Clone(load.acknowledged) })
		case "restore":
			load.paused(func() { load.acknowledged = saved })
		default:
			log.Fatalf("unknown command %q", commands.Text())
		}
		fmt.Printf("%d writes acknowledged, %d events, %d lists\n", load.count.Load(), events.Load(), lists.Load())
	}
}

// balanced returns a configuration that opens each connection to a random server, as a load balancer would.
func balanced(servers []*rest.Config) *rest.Config {
	config := rest.CopyConfig(servers[0])
	config.Dial = func(ctx context.Context, network, _ string) (net.Conn, error) {
		address := strings.TrimPrefix(servers[rand.IntN(len(servers))].Host, "https://")
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	return config
}

func client(config *rest.Config, usesProtobuf bool) corev1.ConfigMapInterface {
	config = rest.CopyConfig(config)
	config.QPS, config.ContentType = -1, "application/json"
	if usesProtobuf {
		config.ContentType = "application/vnd.kubernetes.protobuf"
	}
	return corev1.NewForConfigOrDie(config).ConfigMaps(namespace)
}

// compare waits until all views have the objects of a list. It lists again and again, because a write that timed out can be applied late.
func compare(client corev1.ConfigMapInterface, views []*view, load *writers) {
	eventually(func() error {
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		defer cancel()
		list, err := client.List(ctx, metav1.ListOptions{})
		if err != nil {
			return err
		}
		load.checkList(list.Items)
		for _, view := range views {
			if err := view.compare(list.Items); err != nil {
				return err
			}
		}
		return nil
	})
}

// eventually repeats an attempt until it succeeds. It ends the program after checkTimeout.
func eventually(attempt func() error) {
	deadline := time.Now().Add(checkTimeout)
	for err := attempt(); err != nil; err = attempt() {
		if time.Now().After(deadline) {
			log.Fatalf("after %s: %v", checkTimeout, err)
		}
		time.Sleep(pollInterval)
	}
}
