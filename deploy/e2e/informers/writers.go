package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	v1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
)

const (
	// ConfigMaps with this prefix are never deleted.
	permanentPrefix = "permanent-"
	// Number of names for permanent ConfigMaps, and also for the others.
	names         = 200
	colorLabel    = "color"
	writeInterval = 20 * time.Millisecond
)

// writers create, update and delete ConfigMaps. Each update raises the counter in the data by one, and can change the label.
type writers struct {
	// Each writer holds this for reading during its requests.
	pause sync.RWMutex
	count atomic.Int64
	// Set by each acknowledged write, by the index of the writer.
	hasWritten []atomic.Bool

	lock sync.Mutex
	// The highest acknowledged counter of each permanent ConfigMap.
	acknowledged map[string]int
}

func startWriters(configs []*rest.Config) *writers {
	w := &writers{acknowledged: map[string]int{}, hasWritten: make([]atomic.Bool, len(configs))}
	// Created first, so that every backup has them.
	for index, maps := 0, client(configs[0], true); index < names; index++ {
		object := &v1.ConfigMap{Data: map[string]string{"counter": "1"}}
		object.Name = fmt.Sprint(permanentPrefix, index)
		if _, err := maps.Create(context.Background(), object, metav1.CreateOptions{}); err != nil {
			log.Fatalf("failed to create %s: %v", object.Name, err)
		}
		w.acknowledged[object.Name] = 1
	}
	for index, config := range configs {
		go func(maps corev1.ConfigMapInterface) {
			for range time.Tick(writeInterval) {
				w.write(index, maps)
			}
		}(client(config, true))
	}
	return w
}

// write changes a random ConfigMap. Requests fail during faults, so errors are ignored.
func (w *writers) write(index int, maps corev1.ConfigMapInterface) {
	w.pause.RLock()
	defer w.pause.RUnlock()
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	name := fmt.Sprint(pick(permanentPrefix, "temporary-"), rand.IntN(names))
	w.lock.Lock()
	expected := w.acknowledged[name]
	w.lock.Unlock()

	object, err := maps.Get(ctx, name, metav1.GetOptions{})
	if errors.IsNotFound(err) {
		object = &v1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: name}}
	} else if err != nil {
		return
	}
	checkCounter(name, counter(object), expected)
	next := counter(object) + 1
	object.Data = map[string]string{"counter": strconv.Itoa(next)}
	object.Labels = map[string]string{colorLabel: pick("red", "blue")}
	switch {
	case object.UID == "":
		_, err = maps.Create(ctx, object, metav1.CreateOptions{})
	case !isPermanent(name) && pick(true, false):
		err = maps.Delete(ctx, name, metav1.DeleteOptions{})
	default:
		_, err = maps.Update(ctx, object, metav1.UpdateOptions{})
	}
	if err != nil {
		return
	}
	w.count.Add(1)
	w.hasWritten[index].Store(true)
	if isPermanent(name) {
		w.lock.Lock()
		defer w.lock.Unlock()
		w.acknowledged[name] = max(w.acknowledged[name], next)
	}
}

// checkList ends the program if a list lacks an acknowledged write. The writers must be paused.
func (w *writers) checkList(objects []v1.ConfigMap) {
	found := map[string]int{}
	for _, object := range objects {
		found[object.Name] = counter(&object)
	}
	for name, expected := range w.acknowledged {
		checkCounter(name, found[name], expected)
	}
}

// waitForWrites waits until each writer has got a new acknowledgement.
func (w *writers) waitForWrites() {
	for index := range w.hasWritten {
		w.hasWritten[index].Store(false)
	}
	eventually(func() error {
		for index := range w.hasWritten {
			if !w.hasWritten[index].Load() {
				return fmt.Errorf("all writes of client %d fail", index)
			}
		}
		return nil
	})
}

// paused runs a function while no request of a writer is under way.
func (w *writers) paused(run func()) {
	w.pause.Lock()
	defer w.pause.Unlock()
	run()
}

func checkCounter(name string, found, acknowledged int) {
	if found < acknowledged {
		log.Fatalf("%s has the counter %d, but %d was acknowledged before", name, found, acknowledged)
	}
}

// counter returns 0 for a ConfigMap without a counter.
func counter(object *v1.ConfigMap) int {
	number, _ := strconv.Atoi(object.Data["counter"])
	return number
}

func isPermanent(name string) bool {
	return strings.HasPrefix(name, permanentPrefix)
}

func pick[T any](choices ...T) T {
	return choices[rand.IntN(len(choices))]
}
